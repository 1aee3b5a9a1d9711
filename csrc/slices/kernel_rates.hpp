// Measures the bandwidth of the kernels, for `papilio doctor --gpus`.
#pragma once

#include <string>
#include <vector>

#include "slices/device.hpp"

namespace papilio::slices {

// It counts the bytes that the input's memory reads or writes, so only reads for pinned memory.
struct KernelRate {
  std::string kernel;
  Place input;
  double bytes_per_second;
};

// Includes the rate of a plain copy, as the kernel "copy". Blocks, and throws DeviceError.
std::vector<KernelRate> measureKernels(Device& device, std::size_t bytes);

}  // namespace papilio::slices
