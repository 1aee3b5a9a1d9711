// slices::Stream on a CUDA stream of the highest priority.
#pragma once

#include <map>
#include <memory>
#include <string>

#include "slices/device.hpp"

namespace papilio::cuda {

// The CUfunctions of kernels.cu, by their element types.
struct Kernels {
  std::map<DType, void*> average;
  std::map<DType, void*> checksum;
  std::map<DType, void*> contribute;
  std::map<DType, void*> project;
};

// Loads all of them now, because a later load would block the calls of other threads. These two
// use the current context.
Kernels loadKernels(const std::string& image);
std::unique_ptr<slices::Stream> makeStream(const Kernels& kernels, slices::Blocks& blocks);

}  // namespace papilio::cuda
