// slices::Device for an NVIDIA GPU. It works in the primary context, which torch uses too.
#pragma once

#include "cuda/compiler.hpp"
#include "slices/device.hpp"

namespace papilio::cuda {

// The first call for a GPU compiles and loads the kernels, which takes seconds and can wait until
// the GPU is idle. `index` counts the visible GPUs. Throws slices::DeviceError. Thread-safe.
slices::Device& gpu(int index, const CompilerSettings& settings);

}  // namespace papilio::cuda
