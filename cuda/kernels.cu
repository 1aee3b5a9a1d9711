// The entry points of the kernels. compiler.cpp compiles this file when a job starts.
#include "cuda/bodies.hpp"

#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 700
#define PAPILIO_IN_PLACE __grid_constant__  // avoids a copy of the arguments per thread
#else
#define PAPILIO_IN_PLACE
#endif

namespace papilio::cuda {

static_assert(sizeof(AverageArguments) <= 4096, "the limit of every GPU");

__device__ inline std::uint64_t threadIndex() {
  return static_cast<std::uint64_t>(blockIdx.x) * kBlockThreads + threadIdx.x;
}

__device__ inline std::uint64_t threadCount() {
  return static_cast<std::uint64_t>(gridDim.x) * kBlockThreads;
}

__device__ inline unsigned counterSlot() { return threadIdx.x % kCounterSlots; }

template <class T>
__device__ inline void average(const AverageArguments& arguments) {
  const std::uint64_t checksum = averagePacks<T>(arguments, threadIndex(), threadCount());
  atomicAdd(&arguments.counters->balance[counterSlot()], 0ULL - checksum);
}

template <class T>
__device__ inline void checksum(const ChecksumArguments& arguments) {
  const Inspection found = inspectPacks<T>(arguments, threadIndex(), threadCount());
  Counters& counters = *arguments.counters;
  unsigned long long* slots = arguments.source == kResult ? counters.result : counters.balance;
  atomicAdd(&slots[counterSlot()], 0ULL + found.checksum);
  if (found.nonfinite) atomicAdd(&counters.nonfinite[counterSlot()], 1ULL);
}

template <class T>
__device__ inline void contribute(const ContributeArguments& arguments) {
  const Contribution found = contributePacks<T>(arguments, threadIndex(), threadCount());
  Counters& counters = *arguments.counters;
  atomicAdd(&counters.balance[counterSlot()], 0ULL + found.checksum);
  atomicAdd(&counters.drift[counterSlot()], -found.of_sums.sum);
}

template <class T>
__device__ inline void project(const ProjectArguments& arguments) {
  const Projection found = projectPacks<T>(arguments, threadIndex(), threadCount());
  Counters& counters = *arguments.counters;
  atomicAdd(&counters.drift[counterSlot()], found.sum);
  atomicAdd(&counters.magnitude[counterSlot()], found.magnitude);
}

}  // namespace papilio::cuda

// X(function, suffix of the name, element type, type of the arguments)
#define PAPILIO_KERNELS(X)                               \
  X(average, float16, Float16, AverageArguments)         \
  X(average, bfloat16, BFloat16, AverageArguments)       \
  X(average, float32, float, AverageArguments)           \
  X(average, float64, double, AverageArguments)          \
  X(checksum, float16, Float16, ChecksumArguments)       \
  X(checksum, bfloat16, BFloat16, ChecksumArguments)     \
  X(checksum, float32, float, ChecksumArguments)         \
  X(checksum, float64, double, ChecksumArguments)        \
  X(contribute, float16, Float16, ContributeArguments)   \
  X(contribute, bfloat16, BFloat16, ContributeArguments) \
  X(contribute, float32, float, ContributeArguments)     \
  X(contribute, float64, double, ContributeArguments)    \
  X(project, float32, float, ProjectArguments)           \
  X(project, float64, double, ProjectArguments)

#define PAPILIO_ENTRY_POINT(function, suffix, Type, Arguments)                                   \
  extern "C" __global__ void __launch_bounds__(papilio::cuda::kBlockThreads, 4)                  \
      papilio_##function##_##suffix(const PAPILIO_IN_PLACE papilio::cuda::Arguments arguments) { \
    using namespace papilio::cuda;                                                               \
    function<Type>(arguments);                                                                   \
  }
PAPILIO_KERNELS(PAPILIO_ENTRY_POINT)
