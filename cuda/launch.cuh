// How the kernels are launched: a block for every 256 threads that have work, so that the device
// hands out the next one as soon as one ends.
#pragma once

#include <cuda_runtime.h>

#include <algorithm>
#include <cstdint>

#include "cuda/bodies.hpp"

namespace papilio::cuda {

constexpr unsigned kThreads = 256;

__device__ inline std::uint64_t threadIndex() {
  return static_cast<std::uint64_t>(blockIdx.x) * kThreads + threadIdx.x;
}
__device__ inline std::uint64_t threadCount() {
  return static_cast<std::uint64_t>(gridDim.x) * kThreads;
}

// On an H100 one block per 256
// threads moves 7 % more bytes per second than as many blocks as it holds at once
// (docs/training-results.md).
constexpr unsigned kFills = 128;

// Enough blocks for `threads`, but at most kFills times what the device holds.
template <class Kernel>
cudaError_t blocksFor(Kernel kernel, std::uint64_t threads, unsigned& blocks) {
  int device = 0;
  int processors = 0;
  int resident = 0;
  if (const auto error = cudaGetDevice(&device); error != cudaSuccess) return error;
  if (const auto error =
          cudaDeviceGetAttribute(&processors, cudaDevAttrMultiProcessorCount, device);
      error != cudaSuccess) {
    return error;
  }
  if (const auto error =
          cudaOccupancyMaxActiveBlocksPerMultiprocessor(&resident, kernel, kThreads, 0);
      error != cudaSuccess) {
    return error;
  }
  const std::uint64_t fill = std::max(1u, static_cast<unsigned>(processors * resident) * kFills);
  blocks = static_cast<unsigned>(
      std::clamp<std::uint64_t>((threads + kThreads - 1) / kThreads, 1, fill));
  return cudaSuccess;
}

template <class Kernel, class... Arguments>
cudaError_t launch(Kernel kernel, std::uint64_t threads, cudaStream_t stream,
                   const Arguments&... arguments) {
  unsigned blocks = 0;
  if (const auto error = blocksFor(kernel, threads, blocks); error != cudaSuccess) {
    return error;
  }
  cudaLaunchConfig_t config{};
  config.gridDim = dim3(blocks);
  config.blockDim = dim3(kThreads);
  config.stream = stream;
  return cudaLaunchKernelEx(&config, kernel, arguments...);
}

}  // namespace papilio::cuda
