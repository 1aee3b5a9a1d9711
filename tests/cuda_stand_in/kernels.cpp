#include "kernels.hpp"

#include <algorithm>
#include <cstdio>
#include <type_traits>

#include "faults.hpp"
#include "memory.hpp"

namespace stand_in {

namespace {

using papilio::cuda::AverageArguments;
using papilio::cuda::ChecksumArguments;
using papilio::cuda::ContributeArguments;
using papilio::cuda::kPackBytes;
using papilio::cuda::ProjectArguments;

// Checks the pointers of one launch, and replaces them by those that the CPU can reach.
class Buffers {
 public:
  Buffers(const Kernel& kernel, int device) : kernel_(kernel), device_(device) {}

  // The kernel only reads what a pointer to const leads to.
  template <class T>
  Location translate(const char* name, T*& pointer, std::uint64_t packs) {
    const Location location = locate(pointer);
    const std::size_t bytes = packs * kPackBytes;
    if (reinterpret_cast<std::uintptr_t>(pointer) % kPackBytes != 0) {
      refuse(cudaErrorMisalignedAddress, name, "is not aligned to 16 bytes");
    } else if (location.place != device_ && location.place != kPinned) {
      refuse(cudaErrorIllegalAddress, name, "is neither memory of this GPU nor pinned");
    } else if (packs > location.remaining / kPackBytes) {
      refuse(cudaErrorIllegalAddress, name, "extends beyond the end of its allocation");
    } else if (location.place == kPinned) {
      machine().count("pinned_copies", static_cast<std::int64_t>(bytes));
      if (std::is_const_v<T>) machine().count("pinned_to_device", static_cast<std::int64_t>(bytes));
    }
    pointer = reinterpret_cast<T*>(location.data);
    return location;
  }

  void translate(papilio::cuda::Counters*& counters) {
    translate("counters", counters, sizeof(*counters) / kPackBytes);
  }

  void refuse(cudaError_t error, const char* name, const char* problem) {
    std::fprintf(stderr, "stand-in: `%s` of the kernel %s %s\n", name, kernel_.symbol, problem);
    error_ = error;
  }

  std::size_t elementBytes() const { return kernel_.element_bytes; }
  cudaError_t error() const { return error_; }

 private:
  const Kernel& kernel_;
  const int device_;
  cudaError_t error_ = cudaSuccess;
};

// What a launch needs besides its translated arguments.
struct Launch {
  std::uint64_t packs;
  std::string fault;
  std::byte* received = nullptr;  // of an average: a source in a slab
  std::byte* result = nullptr;    // of an average
};

Launch prepare(AverageArguments& arguments, Buffers& buffers) {
  Launch launch{arguments.packs.count, takeFault("average")};
  if (arguments.count > papilio::cuda::kMaxSources) {
    buffers.refuse(cudaErrorIllegalAddress, "count", "exceeds the array of sources");
    return launch;
  }
  launch.result = buffers.translate("out", arguments.out, launch.packs).data;
  for (unsigned index = 0; index < arguments.count; ++index) {
    const Location source = buffers.translate("sources", arguments.sources[index], launch.packs);
    if (source.isSlab() && source.data != launch.result) launch.received = source.data;
  }
  buffers.translate(arguments.counters);
  if (launch.fault == "flip" && launch.received == nullptr) launch.fault.clear();
  return launch;
}

Launch prepare(ChecksumArguments& arguments, Buffers& buffers) {
  buffers.translate("data", arguments.data, arguments.packs.count);
  buffers.translate(arguments.counters);
  std::string fault = takeFault("checksum");
  if (fault.empty() && arguments.source == papilio::cuda::kResult) {
    fault = takeFault("checksum_result");
  }
  return {arguments.packs.count, fault};
}

Launch prepare(ContributeArguments& arguments, Buffers& buffers) {
  const std::uint64_t packs = arguments.packs.count;
  buffers.translate("sums", arguments.sums, buffers.elementBytes() == 2 ? 2 * packs : packs);
  buffers.translate("out", arguments.out, packs);
  buffers.translate(arguments.counters);
  return {packs, takeFault("contribute")};
}

Launch prepare(ProjectArguments& arguments, Buffers& buffers) {
  buffers.translate("data", arguments.data, arguments.packs.count);
  buffers.translate(arguments.counters);
  return {arguments.packs.count, takeFault("project")};
}

// A thread's long strides would thrash the CPU's caches. The kernels are correct for any grid, so a
// large launch gets one thread per pack, which walks through the memory in order.
unsigned blocksToRun(unsigned requested, std::uint64_t packs) {
  constexpr std::uint64_t kLargestExact = (256 << 10) / kPackBytes;
  if (packs <= kLargestExact) return requested;
  return static_cast<unsigned>((packs - 1) / papilio::cuda::kBlockThreads + 1);
}

template <class Arguments>
Step stepOf(const Kernel& kernel, RunGrid<Arguments> run, const void* given, unsigned blocks,
            int device) {
  Arguments arguments = *static_cast<const Arguments*>(given);
  Buffers buffers(kernel, device);
  const Launch launch = prepare(arguments, buffers);
  if (const cudaError_t error = buffers.error()) return [error] { machine().fail(error); };
  return [=, element_bytes = kernel.element_bytes] {
    const std::size_t bytes = launch.packs * kPackBytes;
    if (!fireFault(launch.fault)) return;
    if (launch.fault == "flip" && launch.received != nullptr) flipBit(launch.received, bytes);
    run(arguments, blocksToRun(blocks, launch.packs));
    if (launch.fault != "wrong" || launch.result == nullptr) return;
    for (std::size_t offset = 0; offset < bytes; offset += element_bytes) {
      launch.result[offset] ^= std::byte{1};
    }
  };
}

}  // namespace

void launchKernel(const Kernel& kernel, const void* arguments, unsigned blocks,
                  CUstream_st& stream) {
  machine().count(std::string("kernels.") + kernel.function);
  const auto step = [&](auto run) { return stepOf(kernel, run, arguments, blocks, stream.device); };
  machine().pushKernel(stream, std::visit(step, kernel.run));
}

}  // namespace stand_in
