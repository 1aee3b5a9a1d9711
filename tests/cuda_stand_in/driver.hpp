// What the driver's functions share. Unlike the runtime's, they never create a context implicitly.
#pragma once

#include <cuda.h>

#include "machine.hpp"

// Only the primary context of each device exists.
struct CUctx_st {
  int device;
};

namespace stand_in {

CUcontext contextOf(int device);

// The driver and the runtime number their errors alike.
inline CUresult asResult(int error) { return static_cast<CUresult>(error); }

inline void* asPointer(CUdeviceptr address) {
  return reinterpret_cast<void*>(address);  // NOLINT(performance-no-int-to-ptr)
}

}  // namespace stand_in

// Begins a function of the driver that takes its context from a stream or an event.
#define STAND_IN_ADMIT \
  if (const cudaError_t sticky = stand_in::machine().admit()) return stand_in::asResult(sticky)

// Begins a function of the driver that needs a current context.
#define STAND_IN_ADMIT_IN_CONTEXT                                          \
  if (!stand_in::binding().has_context) return CUDA_ERROR_INVALID_CONTEXT; \
  STAND_IN_ADMIT
