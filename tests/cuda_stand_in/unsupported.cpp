// The driver's functions that torch, UCX and NVRTC use, but that the stand-in does not implement.
// The labels give them their names without a conflict with the declarations of cuda.h.
#include "driver.hpp"

#define STAND_IN_DEFINE(name, result) \
  int standInFor_##name() asm(#name); \
  int standInFor_##name() { return result; }

// torch would fail without these, so a call prints the name.
#define STAND_IN_MISSING(name) STAND_IN_DEFINE(name, stand_in::missing(#name))
STAND_IN_MISSING(cuFuncGetAttribute)
STAND_IN_MISSING(cuFuncSetAttribute)
STAND_IN_MISSING(cuFuncSetCacheConfig)
STAND_IN_MISSING(cuLaunchCooperativeKernel)
STAND_IN_MISSING(cuLaunchKernelEx)
STAND_IN_MISSING(cuLinkAddData_v2)
STAND_IN_MISSING(cuLinkComplete)
STAND_IN_MISSING(cuLinkCreate_v2)
STAND_IN_MISSING(cuModuleLoad)
STAND_IN_MISSING(cuModuleLoadDataEx)
STAND_IN_MISSING(cuModuleUnload)
STAND_IN_MISSING(cuOccupancyMaxActiveBlocksPerMultiprocessor)
STAND_IN_MISSING(cuTensorMapEncodeTiled)

// UCX probes for these features and works without them.
#define STAND_IN_REFUSED(name) STAND_IN_DEFINE(name, CUDA_ERROR_NOT_SUPPORTED)
STAND_IN_REFUSED(cuDeviceGetUuid_v2)
STAND_IN_REFUSED(cuGetProcAddress_v2)
STAND_IN_REFUSED(cuIpcCloseMemHandle)
STAND_IN_REFUSED(cuIpcGetMemHandle)
STAND_IN_REFUSED(cuIpcOpenMemHandle_v2)
STAND_IN_REFUSED(cuMemAddressFree)
STAND_IN_REFUSED(cuMemAddressReserve)
STAND_IN_REFUSED(cuMemAllocManaged)
STAND_IN_REFUSED(cuMemCreate)
STAND_IN_REFUSED(cuMemExportToShareableHandle)
STAND_IN_REFUSED(cuMemGetAllocationGranularity)
STAND_IN_REFUSED(cuMemGetAllocationPropertiesFromHandle)
STAND_IN_REFUSED(cuMemImportFromShareableHandle)
STAND_IN_REFUSED(cuMemMap)
STAND_IN_REFUSED(cuMemPoolDestroy)
STAND_IN_REFUSED(cuMemPoolExportPointer)
STAND_IN_REFUSED(cuMemPoolExportToShareableHandle)
STAND_IN_REFUSED(cuMemPoolImportFromShareableHandle)
STAND_IN_REFUSED(cuMemPoolImportPointer)
STAND_IN_REFUSED(cuMemPoolSetAccess)
STAND_IN_REFUSED(cuMemRangeGetAttribute)
STAND_IN_REFUSED(cuMemRelease)
STAND_IN_REFUSED(cuMemRetainAllocationHandle)
STAND_IN_REFUSED(cuMemSetAccess)
STAND_IN_REFUSED(cuMemUnmap)
STAND_IN_REFUSED(cuMemcpyDtoDAsync_v2)
STAND_IN_REFUSED(cuMemcpyHtoD_v2)

// NVRTC crashes if a driver has cuInit but lacks this. After a refusal, it only disables its cache.
STAND_IN_REFUSED(cuGetExportTable)
