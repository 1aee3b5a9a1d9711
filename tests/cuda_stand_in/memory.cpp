// The table of allocations, and the runtime's functions for them.
#include "memory.hpp"

#include <cuda_runtime_api.h>
#include <sys/mman.h>

#include <algorithm>
#include <optional>

#include "controls.hpp"
#include "machine.hpp"

namespace stand_in {

namespace {

std::atomic<std::size_t> capacity{80ULL << 30};
std::array<std::atomic<std::size_t>, kDevices> used_memory{};

struct Block {
  std::size_t bytes;
  int place;
  Origin origin;
  void* backing;
};

class Blocks {
 public:
  void add(const void* address, const Block& block) {
    const std::lock_guard lock(mutex_);
    blocks_[static_cast<const std::byte*>(address)] = block;
    machine().count(counterOf(block.place), static_cast<std::int64_t>(block.bytes));
  }

  std::optional<Block> remove(const void* address) {
    const std::lock_guard lock(mutex_);
    const auto node = blocks_.extract(static_cast<const std::byte*>(address));
    if (node.empty()) return std::nullopt;
    const Block& block = node.mapped();
    machine().count(counterOf(block.place), -static_cast<std::int64_t>(block.bytes));
    return block;
  }

  Location locate(const std::byte* address) {
    const std::lock_guard lock(mutex_);
    if (const auto next = blocks_.upper_bound(address); next != blocks_.begin()) {
      const auto& [start, block] = *std::prev(next);
      const auto offset = static_cast<std::size_t>(address - start);
      if (offset < block.bytes) {
        std::byte* data = static_cast<std::byte*>(block.backing) + offset;
        return {block.place, block.origin, start, block.bytes, block.bytes - offset, data};
      }
    }
    return {.data = const_cast<std::byte*>(address)};
  }

 private:
  static const char* counterOf(int place) {
    return place == kPinned ? "pinned_bytes" : "device_bytes";
  }

  std::mutex mutex_;
  std::map<const std::byte*, Block> blocks_;
};

Blocks& blocks() {
  static auto* all = new Blocks;
  return *all;
}

// A page takes memory only once it is touched.
void* mapPages(std::size_t bytes, int protection) {
  return mmap(nullptr, bytes, protection, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

}  // namespace

std::size_t totalMemory() { return capacity; }

std::size_t freeMemory() {
  return capacity - std::min<std::size_t>(capacity, used_memory.at(currentDevice()));
}

bool reserveMemory(std::size_t bytes) {
  if (bytes > freeMemory()) return false;
  used_memory.at(currentDevice()) += bytes;
  return true;
}

void returnMemory(int device, std::size_t bytes) { used_memory.at(device) -= bytes; }

Location locate(const void* address) {
  return blocks().locate(static_cast<const std::byte*>(address));
}

cudaError_t allocate(void** out, std::size_t bytes, int place, Origin origin) {
  bytes = std::max<std::size_t>(bytes, 1);
  if (place >= 0 && !reserveMemory(bytes)) return cudaErrorMemoryAllocation;
  void* backing = mapPages(bytes, PROT_READ | PROT_WRITE);
  const bool is_hidden = place >= 0 && origin == Origin::driver;
  void* address = is_hidden && backing != MAP_FAILED ? mapPages(bytes, PROT_NONE) : backing;
  if (address == MAP_FAILED) {
    if (backing != MAP_FAILED) munmap(backing, bytes);
    if (place >= 0) returnMemory(place, bytes);
    return cudaErrorMemoryAllocation;
  }
  blocks().add(address, {bytes, place, origin, backing});
  *out = address;
  return cudaSuccess;
}

cudaError_t release(void* address) {
  if (address == nullptr) return cudaSuccess;
  machine().stall();
  const std::optional<Block> block = blocks().remove(address);
  if (!block) return cudaErrorInvalidValue;
  if (block->place >= 0) returnMemory(block->place, block->bytes);
  munmap(address, block->bytes);
  if (block->backing != address) munmap(block->backing, block->bytes);
  return cudaSuccess;
}

cudaError_t registerHostMemory(void* data, std::size_t bytes) {
  if (locate(data).place != kPageable) return cudaErrorHostMemoryAlreadyRegistered;
  blocks().add(data, {bytes, kPinned, Origin::registration, data});
  return cudaSuccess;
}

cudaError_t unregisterHostMemory(void* data) {
  machine().stall();
  return blocks().remove(data) ? cudaSuccess : cudaErrorHostMemoryNotRegistered;
}

}  // namespace stand_in

void standInSetMemory(std::size_t bytes) { stand_in::capacity = bytes; }

cudaError_t cudaMalloc(void** out, size_t bytes) {
  STAND_IN_ENTER;
  return stand_in::allocate(out, bytes, stand_in::currentDevice(), stand_in::Origin::runtime);
}

cudaError_t cudaHostAlloc(void** out, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ENTER;
  return stand_in::allocate(out, bytes, stand_in::kPinned, stand_in::Origin::runtime);
}

cudaError_t cudaFree(void* data) {
  STAND_IN_ENTER;
  return stand_in::release(data);
}

cudaError_t cudaFreeHost(void* data) {
  STAND_IN_ENTER;
  return stand_in::release(data);
}

cudaError_t cudaHostRegister(void* data, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ENTER;
  return stand_in::registerHostMemory(data, bytes);
}

cudaError_t cudaHostUnregister(void* data) {
  STAND_IN_ENTER;
  return stand_in::unregisterHostMemory(data);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* out, const void* data) {
  const int place = stand_in::locate(data).place;
  *out = {};
  out->type = place == stand_in::kPageable ? cudaMemoryTypeUnregistered
              : place == stand_in::kPinned ? cudaMemoryTypeHost
                                           : cudaMemoryTypeDevice;
  out->device = std::max(place, 0);
  return cudaSuccess;
}
