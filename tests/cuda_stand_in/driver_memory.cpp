// The driver's functions for allocations and for the attributes of pointers.
#include "driver.hpp"
#include "memory.hpp"

using stand_in::asPointer;
using stand_in::asResult;
using stand_in::Location;

namespace {

CUresult describePointer(void* out, CUpointer_attribute attribute, const Location& location) {
  const bool is_known = location.place != stand_in::kPageable;
  const int device = location.isDevice() ? location.place : stand_in::currentDevice();
  const unsigned type = location.isDevice() ? CU_MEMORYTYPE_DEVICE : CU_MEMORYTYPE_HOST;
  switch (attribute) {
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE:
      *static_cast<unsigned*>(out) = is_known ? type : 0;
      return CUDA_SUCCESS;
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
      *static_cast<int*>(out) = is_known ? device : CU_DEVICE_INVALID;
      return CUDA_SUCCESS;
    case CU_POINTER_ATTRIBUTE_CONTEXT:
      *static_cast<CUcontext*>(out) = is_known ? stand_in::contextOf(device) : nullptr;
      return CUDA_SUCCESS;
    case CU_POINTER_ATTRIBUTE_IS_MANAGED: *static_cast<unsigned*>(out) = 0; return CUDA_SUCCESS;
    default: return CUDA_ERROR_NOT_SUPPORTED;
  }
}

}  // namespace

CUresult cuMemAlloc_v2(CUdeviceptr* out, size_t bytes) {
  STAND_IN_ADMIT_IN_CONTEXT;
  if (bytes == 0) return CUDA_ERROR_INVALID_VALUE;
  void* address = nullptr;
  const cudaError_t error =
      stand_in::allocate(&address, bytes, stand_in::currentDevice(), stand_in::Origin::driver);
  *out = reinterpret_cast<CUdeviceptr>(address);
  return asResult(error);
}

CUresult cuMemHostAlloc(void** out, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(stand_in::allocate(out, bytes, stand_in::kPinned, stand_in::Origin::driver));
}

CUresult cuMemFree_v2(CUdeviceptr address) {
  STAND_IN_ADMIT;
  return asResult(stand_in::release(asPointer(address)));
}

CUresult cuMemHostRegister_v2(void* data, size_t bytes, unsigned /*flags*/) {
  STAND_IN_ADMIT_IN_CONTEXT;
  return asResult(stand_in::registerHostMemory(data, bytes));
}

CUresult cuMemHostUnregister(void* data) {
  STAND_IN_ADMIT;
  return asResult(stand_in::unregisterHostMemory(data));
}

CUresult cuMemGetAddressRange_v2(CUdeviceptr* start, size_t* bytes, CUdeviceptr address) {
  const Location location = stand_in::locate(asPointer(address));
  if (location.place == stand_in::kPageable) return CUDA_ERROR_NOT_FOUND;
  if (start != nullptr) *start = reinterpret_cast<CUdeviceptr>(location.block);
  if (bytes != nullptr) *bytes = location.block_bytes;
  return CUDA_SUCCESS;
}

CUresult cuPointerGetAttribute(void* out, CUpointer_attribute attribute, CUdeviceptr address) {
  const Location location = stand_in::locate(asPointer(address));
  if (location.place == stand_in::kPageable) return CUDA_ERROR_INVALID_VALUE;
  return describePointer(out, attribute, location);
}

// Unlike cuPointerGetAttribute, it accepts pageable memory.
CUresult cuPointerGetAttributes(unsigned count, CUpointer_attribute* attributes, void** out,
                                CUdeviceptr address) {
  const Location location = stand_in::locate(asPointer(address));
  for (unsigned index = 0; index < count; ++index) {
    if (const CUresult error = describePointer(out[index], attributes[index], location)) {
      return error;
    }
  }
  return CUDA_SUCCESS;
}

CUresult cuPointerSetAttribute(const void* /*value*/, CUpointer_attribute attribute,
                               CUdeviceptr /*address*/) {
  return attribute == CU_POINTER_ATTRIBUTE_SYNC_MEMOPS ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}
