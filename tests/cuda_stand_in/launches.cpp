// The functions that nvcc's code calls. None of torch's device code runs: operators.cpp replaces
// its kernels, and only the one of torch.cuda._sleep() is known by its name.
#include <cuda_runtime_api.h>

#include <string_view>
#include <thread>
#include <unordered_map>

#include "machine.hpp"

using stand_in::machine;

namespace {

struct LaunchConfiguration {
  uint3 grid{};
  uint3 block{};
  std::size_t shared = 0;
  void* stream = nullptr;
};
thread_local LaunchConfiguration configuration;

// Libraries fill it while they are loaded.
std::unordered_map<const void*, const char*>& kernelNames() {
  static auto* names = new std::unordered_map<const void*, const char*>;
  return *names;
}

}  // namespace

cudaError_t cudaLaunchKernel(const void* function, dim3 /*grid*/, dim3 /*block*/, void** arguments,
                             size_t /*shared*/, cudaStream_t stream) {
  STAND_IN_ENTER;
  const auto found = kernelNames().find(function);
  const char* name = found == kernelNames().end() ? "an unknown kernel" : found->second;
  if (std::string_view(name).find("spin_kernel") == std::string_view::npos)
    return static_cast<cudaError_t>(stand_in::missing(name));
  const std::chrono::nanoseconds cycles(*static_cast<std::int64_t*>(arguments[0]));  // at 1 GHz
  machine().push(machine().resolve(stream), [cycles] { std::this_thread::sleep_for(cycles); });
  return cudaSuccess;
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
  STAND_IN_ENTER;
  machine().push(machine().resolve(stream), [=] { function(data); });
  return cudaSuccess;
}

// NOLINTBEGIN(bugprone-reserved-identifier)
extern "C" {

void** __cudaRegisterFatBinary() {
  static void* handle = nullptr;
  return &handle;
}
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterVar() {}
void __cudaRegisterManagedVar() {}
void __cudaRegisterFunction(void** /*binary*/, const char* stub, char* /*code*/, const char* name) {
  kernelNames()[stub] = name;
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void* stream) {
  configuration = {grid, block, shared, stream};
  return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3* grid, dim3* block, size_t* shared, void** stream) {
  *grid = configuration.grid;
  *block = configuration.block;
  *shared = configuration.shared;
  *stream = configuration.stream;
  return cudaSuccess;
}

cudaError_t __cudaGetKernel(const void** kernel, const void* function) {
  *kernel = function;
  return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(const void* function, dim3 grid, dim3 block, void** arguments,
                               size_t shared, cudaStream_t stream) {
  return cudaLaunchKernel(function, grid, block, arguments, shared, stream);
}

}  // extern "C"
// NOLINTEND(bugprone-reserved-identifier)
