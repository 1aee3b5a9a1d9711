// The runtime's functions for memory and copies. They count the bytes that would cross the bus.
#include "memory.hpp"

#include <cuda_runtime_api.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstring>

#include "controls.hpp"
#include "machine.hpp"

namespace {

using stand_in::machine;

// A device's number, or one of these.
constexpr int kPinned = -1;
constexpr int kPageable = -2;

std::atomic<std::size_t> capacity{80ULL << 30};
std::array<std::atomic<std::size_t>, stand_in::kDevices> used_memory{};

class Blocks {
 public:
  void add(const void* data, std::size_t bytes, int place) {
    const std::lock_guard lock(mutex_);
    blocks_[static_cast<const char*>(data)] = {bytes, place};
    machine().count(counterOf(place), static_cast<std::int64_t>(bytes));
  }

  // Returns its size.
  std::size_t remove(const void* data) {
    const std::lock_guard lock(mutex_);
    const Block block = blocks_.extract(static_cast<const char*>(data)).mapped();
    machine().count(counterOf(block.place), -static_cast<std::int64_t>(block.bytes));
    if (block.place >= 0) stand_in::returnMemory(block.place, block.bytes);
    return block.bytes;
  }

  int placeOf(const void* data) {
    const std::lock_guard lock(mutex_);
    auto found = blocks_.upper_bound(static_cast<const char*>(data));
    if (found == blocks_.begin()) return kPageable;
    --found;
    return data < found->first + found->second.bytes ? found->second.place : kPageable;
  }

 private:
  struct Block {
    std::size_t bytes;
    int place;
  };
  static const char* counterOf(int place) {
    return place == kPinned ? "pinned_bytes" : "device_bytes";
  }

  std::mutex mutex_;
  std::map<const char*, Block> blocks_;
};

Blocks& blocks() {
  static auto* all = new Blocks;
  return *all;
}

cudaError_t allocate(void** out, std::size_t bytes, int place) {
  bytes = std::max<std::size_t>(bytes, 1);
  if (place >= 0 && !stand_in::reserveMemory(bytes)) return cudaErrorMemoryAllocation;
  *out = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (*out == MAP_FAILED) return cudaErrorMemoryAllocation;
  blocks().add(*out, bytes, place);
  return cudaSuccess;
}

cudaError_t release(void* data) {
  if (data == nullptr) return cudaSuccess;
  machine().stall();
  munmap(data, blocks().remove(data));
  return cudaSuccess;
}

}  // namespace

void standInSetMemory(std::size_t bytes) { capacity = bytes; }

std::size_t stand_in::totalMemory() { return capacity; }

std::size_t stand_in::freeMemory() {
  return capacity - std::min<std::size_t>(capacity, used_memory.at(currentDevice()));
}

bool stand_in::reserveMemory(std::size_t bytes) {
  if (bytes > freeMemory()) return false;
  used_memory.at(currentDevice()) += bytes;
  return true;
}

void stand_in::returnMemory(int device, std::size_t bytes) { used_memory.at(device) -= bytes; }

cudaError_t cudaMalloc(void** out, size_t bytes) {
  STAND_IN_ENTER;
  return allocate(out, bytes, stand_in::currentDevice());
}

cudaError_t cudaHostAlloc(void** out, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ENTER;
  return allocate(out, bytes, kPinned);
}

cudaError_t cudaFree(void* data) {
  STAND_IN_ENTER;
  return release(data);
}

cudaError_t cudaFreeHost(void* data) {
  STAND_IN_ENTER;
  return release(data);
}

cudaError_t cudaHostRegister(void* data, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ENTER;
  if (blocks().placeOf(data) != kPageable) return cudaErrorHostMemoryAlreadyRegistered;
  blocks().add(data, bytes, kPinned);
  return cudaSuccess;
}

cudaError_t cudaHostUnregister(void* data) {
  STAND_IN_ENTER;
  machine().stall();
  blocks().remove(data);
  return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* data) {
  const int place = blocks().placeOf(data);
  *out = {};
  out->type = place == kPageable ? cudaMemoryTypeUnregistered
              : place == kPinned ? cudaMemoryTypeHost
                                 : cudaMemoryTypeDevice;
  out->device = std::max(place, 0);
  return cudaSuccess;
}

// Pageable memory is read before the call returns, and the call waits until it is written.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind /*kind*/,
                            cudaStream_t on) {
  STAND_IN_ENTER;
  CUstream_st& stream = machine().resolve(on);
  const int source = blocks().placeOf(from);
  const int target = blocks().placeOf(to);
  if (const int host = std::min(source, target); host < 0) {
    machine().count(host == kPinned ? "pinned_copies" : "pageable_copies",
                    static_cast<std::int64_t>(bytes));
  }
  if (source == kPageable) {
    const auto* first = static_cast<const char*>(from);
    machine().push(stream, [to, staged = std::vector<char>(first, first + bytes)] {
      std::memcpy(to, staged.data(), staged.size());
    });
    return cudaSuccess;
  }
  machine().push(stream, [=] { std::memcpy(to, from, bytes); });
  return target == kPageable ? machine().drain(stream) : cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t on) {
  STAND_IN_ENTER;
  machine().push(machine().resolve(on), [=] { std::memset(to, value, bytes); });
  return cudaSuccess;
}
