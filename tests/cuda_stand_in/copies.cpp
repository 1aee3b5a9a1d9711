// The copies of the runtime and of the driver. They count the bytes that would cross the bus.
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <algorithm>
#include <cstring>

#include "driver.hpp"
#include "faults.hpp"
#include "machine.hpp"
#include "memory.hpp"

namespace stand_in {

namespace {

struct Copy {
  Location target;
  Location source;
  std::size_t bytes;
  std::string fault{};
};

bool overruns(const Location& location, std::size_t bytes) {
  return location.origin != Origin::registration && bytes > location.remaining;
}

void countCopy(const Copy& copy) {
  const auto bytes = static_cast<std::int64_t>(copy.bytes);
  if (const int host = std::min(copy.source.place, copy.target.place); host < 0) {
    machine().count(host == kPinned ? "pinned_copies" : "pageable_copies", bytes);
  }
  if (copy.source.place == kPinned && copy.target.isDevice()) {
    machine().count("pinned_to_device", bytes);
  }
}

void runCopy(const Copy& copy, const std::byte* from) {
  if (!fireFault(copy.fault)) return;
  std::memcpy(copy.target.data, from, copy.bytes);
  // The bits differ, or a copy out of a slab and one into a slab would cancel each other.
  const std::byte bit = copy.target.isSlab() ? std::byte{0x10} : std::byte{0x08};
  if (copy.fault == "flip") flipBit(copy.target.data, copy.bytes, bit);
}

// Pageable memory is read before the call returns, and the call waits until it is written.
cudaError_t enqueueCopy(const Copy& copy, CUstream_st& stream) {
  if (overruns(copy.target, copy.bytes) || overruns(copy.source, copy.bytes)) {
    return cudaErrorInvalidValue;
  }
  countCopy(copy);
  if (copy.source.place == kPageable) {
    std::vector<std::byte> staged(copy.source.data, copy.source.data + copy.bytes);
    machine().push(stream, [copy, staged = std::move(staged)] { runCopy(copy, staged.data()); });
    return cudaSuccess;
  }
  machine().push(stream, [copy] { runCopy(copy, copy.source.data); });
  return copy.target.place == kPageable ? machine().drain(stream) : cudaSuccess;
}

cudaError_t enqueueFill(void* to, int value, std::size_t bytes, CUstream_st& stream) {
  const Location target = locate(to);
  if (overruns(target, bytes)) return cudaErrorInvalidValue;
  machine().push(stream, [=] { std::memset(target.data, value, bytes); });
  return cudaSuccess;
}

bool liesInUcx(const void* code) {
  thread_local std::map<const void*, bool> known;  // dladdr() is slow
  const auto [entry, is_new] = known.try_emplace(code);
  if (Dl_info library{}; is_new && dladdr(code, &library) != 0) {
    entry->second = std::strstr(library.dli_fname, "libuct_cuda") != nullptr;
  }
  return entry->second;
}

std::string faultOfUcxCopy(const Copy& copy) {
  const auto is_direct = [](const Location& side) { return side.isSlab() && side.isDevice(); };
  if (!is_direct(copy.target) && !is_direct(copy.source)) return "";
  if (!environmentHas("PAPILIO_GPU_TRIAL", "1")) return "";
  if (environmentHas("STAND_IN_DIRECT_TRIAL", "crash")) return "crash";
  return environmentHas("STAND_IN_DIRECT_TRIAL", "corrupt") ? "flip" : "";
}

std::string faultOfSlabCopy(const Copy& copy) {
  constexpr std::size_t kSmallestSpoiled = 16 << 10;
  if (copy.bytes < kSmallestSpoiled) return "";
  if (copy.source.origin == Origin::runtime && copy.target.isSlab()) return takeFault("to_slab");
  if (copy.source.isSlab() && copy.target.origin == Origin::runtime) return takeFault("from_slab");
  return "";
}

}  // namespace

}  // namespace stand_in

using stand_in::asPointer;
using stand_in::asResult;
using stand_in::locate;
using stand_in::machine;

cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t bytes, cudaMemcpyKind /*kind*/,
                            cudaStream_t stream) {
  STAND_IN_ENTER;
  return stand_in::enqueueCopy({locate(to), locate(from), bytes}, machine().resolve(stream));
}

cudaError_t cudaMemsetAsync(void* to, int value, size_t bytes, cudaStream_t stream) {
  STAND_IN_ENTER;
  return stand_in::enqueueFill(to, value, bytes, machine().resolve(stream));
}

CUresult cuMemcpyAsync(CUdeviceptr to, CUdeviceptr from, size_t bytes, CUstream stream) {
  STAND_IN_ADMIT_IN_CONTEXT;
  stand_in::Copy copy{locate(asPointer(to)), locate(asPointer(from)), bytes};
  if (stand_in::liesInUcx(__builtin_return_address(0))) {
    machine().count("ucx_copies", static_cast<std::int64_t>(bytes));
    copy.fault = stand_in::faultOfUcxCopy(copy);
  } else {
    copy.fault = stand_in::faultOfSlabCopy(copy);
  }
  return asResult(stand_in::enqueueCopy(copy, machine().resolve(stream)));
}

CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t bytes, CUstream stream) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(stand_in::enqueueFill(asPointer(to), value, bytes, machine().resolve(stream)));
}
