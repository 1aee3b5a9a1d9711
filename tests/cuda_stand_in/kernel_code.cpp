#include "kernel_code.hpp"

// What nvcc provides. The entry points stay unused, because they would copy the arguments for each
// thread; the table below calls the same functions as they do.
// NOLINTBEGIN(bugprone-reserved-identifier)
#define __device__
#define __global__ inline
#define __launch_bounds__(...)
// NOLINTEND(bugprone-reserved-identifier)

namespace {

struct Coordinate {
  unsigned x;
};

// The default model would call the dynamic linker for each access.
[[gnu::tls_model("initial-exec")]] thread_local Coordinate gridDim;
[[gnu::tls_model("initial-exec")]] thread_local Coordinate blockIdx;
[[gnu::tls_model("initial-exec")]] thread_local Coordinate threadIdx;

// One CPU thread runs the whole grid, and each stream has its own counters.
template <class T>
void atomicAdd(T* sum, T term) {
  *sum += term;
}

}  // namespace

#include "cuda/kernels.cu"

namespace stand_in {

namespace {

using namespace papilio::cuda;

template <class Arguments, void (*kThread)(const Arguments&)>
[[gnu::flatten]] void runGrid(const Arguments& given, unsigned blocks) {
  const Arguments arguments = given;  // the compiler knows that no store changes this copy
  gridDim.x = blocks;
  for (unsigned block = 0; block < blocks; ++block) {
    blockIdx.x = block;
    for (unsigned thread = 0; thread < kBlockThreads; ++thread) {
      threadIdx.x = thread;
      kThread(arguments);
    }
  }
}

#define STAND_IN_KERNEL(function, suffix, Type, Arguments) \
  {"papilio_" #function "_" #suffix, #function, sizeof(Type), &runGrid<Arguments, &function<Type>>},
constexpr Kernel kKernels[] = {PAPILIO_KERNELS(STAND_IN_KERNEL)};

}  // namespace

const Kernel* findKernel(std::string_view symbol) {
  for (const Kernel& kernel : kKernels) {
    if (symbol == kernel.symbol) return &kernel;
  }
  return nullptr;
}

}  // namespace stand_in
