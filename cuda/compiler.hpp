// Compiles the kernels with NVRTC, which every CUDA build of torch brings along. The library
// contains their source, so nobody needs nvcc.
#pragma once

#include <string>
#include <vector>

namespace papilio::cuda {

struct CompilerSettings {
  // Names or paths, which are loaded in this order. The last one with NVRTC's functions is used.
  std::vector<std::string> libraries;
  std::string cache;  // a folder that only this user can write to; empty for none
};

// Returns machine code for that architecture (90 for sm_90), or PTX if NVRTC is older than the GPU.
// Throws slices::DeviceError.
std::string kernelImage(int architecture, const CompilerSettings& settings);

}  // namespace papilio::cuda
