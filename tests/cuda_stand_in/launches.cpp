// The functions that nvcc's code calls, and the driver's. No device code runs: operators.cpp
// replaces torch's kernels, and only the one of torch.cuda._sleep() is known by its name.
#include <cuda_runtime_api.h>

#include <cstdio>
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

int missing(const char* name) {
  std::fprintf(stderr, "stand-in: %.200s is not implemented\n", name);
  return cudaErrorNotSupported;
}

}  // namespace

cudaError_t cudaLaunchKernel(const void* function, dim3 /*grid*/, dim3 /*block*/, void** arguments,
                             size_t /*shared*/, cudaStream_t stream) {
  STAND_IN_ENTER;
  const auto found = kernelNames().find(function);
  const char* name = found == kernelNames().end() ? "an unknown kernel" : found->second;
  if (std::string_view(name).find("spin_kernel") == std::string_view::npos)
    return static_cast<cudaError_t>(missing(name));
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
// NOLINTEND(bugprone-reserved-identifier)

int cuLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* data) {
  return cudaLaunchHostFunc(stream, function, data);
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = machine().hasContext(device) ? 1 : 0;
  return 0;
}

int cuCtxGetCurrent(void** out) {
  *out = &machine();
  return 0;
}

int cuCtxSetCurrent() { return 0; }

int cuDeviceGet(int* out, int device) {
  *out = device;
  return 0;
}

int cuDeviceGetAttribute(int* out) {
  *out = 0;
  return 0;
}

int cuGetErrorString(int /*error*/, const char** out) {
  *out = "not implemented by the stand-in";
  return 0;
}

// torch links these.
#define STAND_IN_MISSING(name) \
  int name() { return missing(#name); }
STAND_IN_MISSING(cuDevicePrimaryCtxRetain)
STAND_IN_MISSING(cuFuncGetAttribute)
STAND_IN_MISSING(cuFuncSetAttribute)
STAND_IN_MISSING(cuFuncSetCacheConfig)
STAND_IN_MISSING(cuLaunchCooperativeKernel)
STAND_IN_MISSING(cuLaunchKernel)
STAND_IN_MISSING(cuLaunchKernelEx)
STAND_IN_MISSING(cuLinkAddData_v2)
STAND_IN_MISSING(cuLinkComplete)
STAND_IN_MISSING(cuLinkCreate_v2)
STAND_IN_MISSING(cuModuleGetFunction)
STAND_IN_MISSING(cuModuleLoad)
STAND_IN_MISSING(cuModuleLoadData)
STAND_IN_MISSING(cuModuleLoadDataEx)
STAND_IN_MISSING(cuModuleUnload)
STAND_IN_MISSING(cuOccupancyMaxActiveBlocksPerMultiprocessor)
STAND_IN_MISSING(cuPointerGetAttribute)
STAND_IN_MISSING(cuTensorMapEncodeTiled)

}  // extern "C"
