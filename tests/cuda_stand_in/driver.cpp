// The driver's functions for devices, errors, contexts, streams and events.
#include "driver.hpp"

#include <cuda_runtime_api.h>

#include <cstdio>
#include <utility>

#include "faults.hpp"
#include "memory.hpp"

using stand_in::asResult;
using stand_in::binding;
using stand_in::machine;

namespace {

bool deviceExists(CUdevice device) {
  return device >= 0 && std::cmp_less(device, stand_in::visibleDevices().size());
}

// What cuCtxPopCurrent restores.
thread_local std::vector<stand_in::Binding> outer_bindings;

const char* textOf(CUresult error) {
  switch (error) {
    case CUDA_SUCCESS: return "no error";
    case CUDA_ERROR_INVALID_VALUE: return "invalid argument";
    case CUDA_ERROR_OUT_OF_MEMORY: return "out of memory";
    case CUDA_ERROR_DEVICE_UNAVAILABLE: return "the device is busy or unavailable";
    case CUDA_ERROR_INVALID_DEVICE: return "there is no such device";
    case CUDA_ERROR_INVALID_IMAGE: return "the image is neither a cubin nor PTX";
    case CUDA_ERROR_INVALID_CONTEXT: return "this thread has no current context";
    case CUDA_ERROR_NO_BINARY_FOR_GPU: return "the image has no code for this device";
    case CUDA_ERROR_ECC_UNCORRECTABLE: return "uncorrectable ECC error";
    case CUDA_ERROR_INVALID_HANDLE: return "the handle belongs to another context";
    case CUDA_ERROR_NOT_FOUND: return "not found";
    case CUDA_ERROR_NOT_READY: return "not ready";
    case CUDA_ERROR_ILLEGAL_ADDRESS: return "illegal memory access";
    case CUDA_ERROR_ASSERT: return "device-side assert";
    case CUDA_ERROR_MISALIGNED_ADDRESS: return "misaligned address";
    case CUDA_ERROR_NOT_SUPPORTED: return "not implemented by the stand-in";
    default: return "an error of the stand-in";
  }
}

}  // namespace

CUcontext stand_in::contextOf(int device) {
  static std::array<CUctx_st, kDevices> contexts{{{0}, {1}, {2}, {3}, {4}, {5}, {6}, {7}}};
  return &contexts.at(device);
}

// Devices and errors.

CUresult cuInit(unsigned /*flags*/) {
  return stand_in::visibleDevices().empty() ? CUDA_ERROR_NO_DEVICE : CUDA_SUCCESS;
}

CUresult cuGetErrorString(CUresult error, const char** out) {
  *out = textOf(error);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetCount(int* count) {
  *count = static_cast<int>(stand_in::visibleDevices().size());
  return CUDA_SUCCESS;
}

CUresult cuDeviceGet(CUdevice* out, int index) {
  if (!deviceExists(index)) return CUDA_ERROR_INVALID_DEVICE;
  *out = index;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* out, CUdevice_attribute attribute, CUdevice device) {
  if (!deviceExists(device)) return CUDA_ERROR_INVALID_DEVICE;
  *out = 0;
  if (attribute == CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR) *out = 9;
  if (attribute == CU_DEVICE_ATTRIBUTE_PCI_BUS_ID) *out = stand_in::pciBusOf(device);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetPCIBusId(char* out, int size, CUdevice device) {
  if (!deviceExists(device)) return CUDA_ERROR_INVALID_DEVICE;
  std::snprintf(out, size, "0000:%02X:00.0", stand_in::pciBusOf(device));
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetName(char* out, int size, CUdevice /*device*/) {
  std::snprintf(out, size, "stand-in");
  return CUDA_SUCCESS;
}

CUresult cuDeviceTotalMem_v2(size_t* out, CUdevice /*device*/) {
  *out = stand_in::totalMemory();
  return CUDA_SUCCESS;
}

// Contexts.

CUresult cuDevicePrimaryCtxRetain(CUcontext* out, CUdevice device) {
  if (!deviceExists(device)) return CUDA_ERROR_INVALID_DEVICE;
  if (stand_in::environmentHas("PAPILIO_GPU_TRIAL", "1")) {
    if (stand_in::environmentHas("STAND_IN_DIRECT_TRIAL", "full")) return CUDA_ERROR_OUT_OF_MEMORY;
    if (stand_in::environmentHas("STAND_IN_DIRECT_TRIAL", "exclusive")) {
      return CUDA_ERROR_DEVICE_UNAVAILABLE;
    }
  }
  machine().createContext(device, __func__);
  *out = stand_in::contextOf(device);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRelease_v2(CUdevice /*device*/) { return CUDA_SUCCESS; }

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  *flags = 0;
  *active = machine().hasContext(device) ? 1 : 0;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* out) {
  *out = binding().has_context ? stand_in::contextOf(binding().device) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
  binding() = context != nullptr ? stand_in::Binding{context->device, true} : stand_in::Binding{};
  return CUDA_SUCCESS;
}

CUresult cuCtxPushCurrent_v2(CUcontext context) {
  if (context == nullptr) return CUDA_ERROR_INVALID_CONTEXT;
  outer_bindings.push_back(binding());
  return cuCtxSetCurrent(context);
}

CUresult cuCtxPopCurrent_v2(CUcontext* out) {
  if (!binding().has_context) return CUDA_ERROR_INVALID_CONTEXT;
  if (out != nullptr) cuCtxGetCurrent(out);
  if (outer_bindings.empty()) return cuCtxSetCurrent(nullptr);
  binding() = outer_bindings.back();
  outer_bindings.pop_back();
  return CUDA_SUCCESS;
}

CUresult cuCtxGetDevice(CUdevice* out) {
  if (!binding().has_context) return CUDA_ERROR_INVALID_CONTEXT;
  *out = binding().device;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetId(CUcontext context, unsigned long long* out) {
  if (context == nullptr) cuCtxGetCurrent(&context);
  if (context == nullptr) return CUDA_ERROR_INVALID_CONTEXT;
  *out = context->device + 1;
  return CUDA_SUCCESS;
}

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  thread_local auto own = CU_STREAM_CAPTURE_MODE_GLOBAL;
  std::swap(own, *mode);
  return CUDA_SUCCESS;
}

// Streams.

CUresult cuCtxGetStreamPriorityRange(int* least, int* greatest) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(cudaDeviceGetStreamPriorityRange(least, greatest));
}

CUresult cuStreamCreateWithPriority(CUstream* out, unsigned flags, int priority) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(cudaStreamCreateWithPriority(out, flags, priority));
}

CUresult cuStreamCreate(CUstream* out, unsigned flags) {
  return cuStreamCreateWithPriority(out, flags, 0);
}

CUresult cuStreamDestroy_v2(CUstream stream) { return asResult(cudaStreamDestroy(stream)); }

CUresult cuStreamSynchronize(CUstream stream) {
  STAND_IN_ADMIT;
  machine().count("synchronizations");
  return asResult(machine().drain(machine().resolve(stream)));
}

CUresult cuLaunchHostFunc(CUstream stream, CUhostFn function, void* data) {
  STAND_IN_ADMIT;
  machine().push(machine().resolve(stream), [=] { function(data); });
  return CUDA_SUCCESS;
}

CUresult cuStreamAddCallback(CUstream stream, CUstreamCallback callback, void* data,
                             unsigned /*flags*/) {
  STAND_IN_ADMIT;
  machine().push(machine().resolve(stream), [=] { callback(stream, CUDA_SUCCESS, data); });
  return CUDA_SUCCESS;
}

// Events.

CUresult cuEventCreate(CUevent* out, unsigned flags) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(cudaEventCreateWithFlags(out, flags));
}

CUresult cuEventDestroy_v2(CUevent event) { return asResult(cudaEventDestroy(event)); }

CUresult cuEventRecord(CUevent event, CUstream stream) {
  STAND_IN_ADMIT;
  machine().record(*event, machine().resolve(stream));
  return CUDA_SUCCESS;
}

CUresult cuEventQuery(CUevent event) {
  STAND_IN_ADMIT;
  return machine().isReached(machine().markOf(*event)) ? CUDA_SUCCESS : CUDA_ERROR_NOT_READY;
}
