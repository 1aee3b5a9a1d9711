// What only the Python package knows about the GPUs of this process
// (papilio/_backend/runtime/_gpus.py). It sets these once, before the first group. The functions
// take the interpreter lock.
#pragma once

#include <c10/core/Device.h>

#include <cstdint>
#include <functional>
#include <string>

#include "cuda/compiler.hpp"

namespace papilio::pg {

struct GpuHooks {
  bool sees_gpu = false;
  // fault::HostBallot::gpu for the host backend of that name.
  std::function<std::uint64_t(const std::string& backend, c10::Device)> identify;
  // The longest timeout of the program's own NCCL groups, in seconds. Streams may wait that long.
  std::function<double()> nccl_timeout;
  std::function<void()> before_exit;
  cuda::CompilerSettings compiler;
  std::string route;  // PAPILIO_GPU_ROUTE
};

inline GpuHooks& gpuHooks() {
  static auto* hooks = new GpuHooks;
  return *hooks;
}

}  // namespace papilio::pg
