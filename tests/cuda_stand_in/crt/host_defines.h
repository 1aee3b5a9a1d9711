// The runtime's headers come with torch's CUDA packages, but this one belongs to nvcc. The host
// compiler needs only empty annotations from it.
#pragma once

// NOLINTBEGIN(bugprone-reserved-identifier)
#define __host__
#define __device__
#define __device_builtin__
#define __cudart_builtin__
#define __builtin_align__(n) __attribute__((aligned(n)))
#define __align__(n) __attribute__((aligned(n)))
#define CUDARTAPI
#define CUDARTAPI_CDECL
// NOLINTEND(bugprone-reserved-identifier)
