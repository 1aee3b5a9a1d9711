// The runtime's functions for devices, errors, streams and events.
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <cstring>
#include <utility>

#include "controls.hpp"
#include "machine.hpp"
#include "memory.hpp"

using stand_in::currentDevice;
using stand_in::machine;

namespace {

int unsupportedDriverCall() { return cudaErrorNotSupported; }

}  // namespace

// Devices and errors.

cudaError_t cudaGetDeviceCount(int* count) {
  standInLoadOperators();  // torch asks this before it uses a device
  *count = static_cast<int>(stand_in::visibleDevices().size());
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = currentDevice();
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (std::cmp_greater_equal(device, stand_in::visibleDevices().size()))
    return cudaErrorInvalidDevice;
  stand_in::binding().device = device;
  machine().useContext(__func__);
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetLastError() { return machine().error(); }
cudaError_t cudaPeekAtLastError() { return machine().error(); }

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* out, int device) {
  *out = {};
  std::strncpy(out->name, "stand-in", sizeof(out->name) - 1);
  out->major = 9;
  out->totalGlobalMem = stand_in::totalMemory();
  out->multiProcessorCount = 132;
  out->warpSize = 32;
  out->maxThreadsPerBlock = 1024;
  out->maxThreadsPerMultiProcessor = 2048;
  out->pciBusID = stand_in::pciBusOf(device);
  out->uuid.bytes[0] = static_cast<char>(out->pciBusID);
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr /*attribute*/, int /*device*/) {
  *value = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can, int /*device*/, int /*peer*/) {
  *can = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t* free, size_t* total) {
  STAND_IN_ENTER;
  *free = stand_in::freeMemory();
  *total = stand_in::totalMemory();
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  STAND_IN_ENTER;
  machine().count("synchronizations");
  return machine().drainDevice();
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** out, unsigned /*version*/,
                                             unsigned long long /*flags*/,
                                             cudaDriverEntryPointQueryResult* result) {
  *out = dlsym(RTLD_DEFAULT, name);
  if (*out == nullptr) *out = reinterpret_cast<void*>(&unsupportedDriverCall);
  if (result != nullptr) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

// Streams.

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* out, unsigned /*flags*/, int priority) {
  STAND_IN_ENTER;
  *out = new CUstream_st;
  (*out)->device = currentDevice();
  (*out)->priority = priority;
  return cudaSuccess;
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* out, unsigned flags) {
  return cudaStreamCreateWithPriority(out, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* out) { return cudaStreamCreateWithPriority(out, 0, 0); }

cudaError_t cudaStreamDestroy(cudaStream_t stream) {
  machine().destroy(*stream);
  return cudaSuccess;
}

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* out) {
  *out = machine().resolve(stream).priority;
  return cudaSuccess;
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  STAND_IN_ENTER;
  machine().count("synchronizations");
  return machine().drain(machine().resolve(stream));
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  STAND_IN_ENTER;
  return machine().isIdle(machine().resolve(stream)) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned /*flags*/) {
  STAND_IN_ENTER;
  machine().push(machine().resolve(stream),
                 [mark = machine().markOf(*event)] { machine().await(mark); });
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t /*stream*/, cudaStreamCaptureStatus* out) {
  machine().useContext(__func__);
  *out = cudaStreamCaptureStatusNone;
  return machine().error();
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* out,
                                     unsigned long long* /*id*/, cudaGraph_t* /*graph*/,
                                     const cudaGraphNode_t** /*nodes*/,
                                     const cudaGraphEdgeData** /*edges*/, size_t* /*count*/) {
  return cudaStreamIsCapturing(stream, out);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  machine().useContext(__func__);
  thread_local auto own = cudaStreamCaptureModeGlobal;
  std::swap(own, *mode);
  return cudaSuccess;
}

// Events.

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* out, unsigned /*flags*/) {
  STAND_IN_ENTER;
  *out = new CUevent_st;
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* out) { return cudaEventCreateWithFlags(out, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  STAND_IN_ENTER;
  machine().record(*event, machine().resolve(stream));
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned /*flags*/) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  STAND_IN_ENTER;
  return machine().isReached(machine().markOf(*event)) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  STAND_IN_ENTER;
  machine().count("synchronizations");
  return machine().await(machine().markOf(*event));
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t from, cudaEvent_t to) {
  STAND_IN_ENTER;
  const auto elapsed = machine().markOf(*to)->at - machine().markOf(*from)->at;
  *milliseconds = std::chrono::duration<float, std::milli>(elapsed).count();
  return cudaSuccess;
}
