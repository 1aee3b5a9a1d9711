// The functions of CUDA's driver that Papilio uses. They are looked up at run time, so that the
// build needs no toolkit and the package loads without a driver.
#pragma once

#include <cstddef>

namespace papilio::cuda {

// All handles and device addresses are pointers, and a CUdevice is an int.
#define PAPILIO_DRIVER_FUNCTIONS(X)                                                            \
  X(cuInit, unsigned flags)                                                                    \
  X(cuGetErrorString, int error, const char** text)                                            \
  X(cuDeviceGet, int* device, int index)                                                       \
  X(cuDeviceGetAttribute, int* value, int attribute, int device)                               \
  X(cuDeviceGetPCIBusId, char* text, int size, int device)                                     \
  X(cuDevicePrimaryCtxRetain, void** context, int device)                                      \
  X(cuCtxSetCurrent, void* context)                                                            \
  X(cuCtxGetStreamPriorityRange, int* least, int* greatest)                                    \
  X(cuThreadExchangeStreamCaptureMode, int* mode)                                              \
  X(cuModuleLoadData, void** module, const void* image)                                        \
  X(cuModuleGetFunction, void** function, void* module, const char* name)                      \
  X(cuLaunchKernel, void* function, unsigned grid_x, unsigned grid_y, unsigned grid_z,         \
    unsigned block_x, unsigned block_y, unsigned block_z, unsigned shared_bytes, void* stream, \
    void** arguments, void** extra)                                                            \
  X(cuMemAlloc_v2, void** data, std::size_t bytes)                                             \
  X(cuMemHostAlloc, void** data, std::size_t bytes, unsigned flags)                            \
  X(cuMemcpyAsync, void* to, const void* from, std::size_t bytes, void* stream)                \
  X(cuMemsetD8Async, void* to, unsigned char value, std::size_t bytes, void* stream)           \
  X(cuStreamCreateWithPriority, void** stream, unsigned flags, int priority)                   \
  X(cuStreamDestroy_v2, void* stream)                                                          \
  X(cuEventCreate, void** event, unsigned flags)                                               \
  X(cuEventRecord, void* event, void* stream)                                                  \
  X(cuEventQuery, void* event)                                                                 \
  X(cuEventDestroy_v2, void* event)

struct Driver {
#define PAPILIO_DRIVER_POINTER(function, ...) int (*function)(__VA_ARGS__) = nullptr;
  PAPILIO_DRIVER_FUNCTIONS(PAPILIO_DRIVER_POINTER)
#undef PAPILIO_DRIVER_POINTER
};

// Throws slices::DeviceError if there is no driver.
const Driver& driver();
// Throws slices::DeviceError unless the CUresult is a success.
void require(int result, const char* what);

}  // namespace papilio::cuda
