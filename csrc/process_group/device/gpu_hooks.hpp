// What only the Python package knows about the GPUs of this process
// (papilio/_backend/runtime/_gpus.py). It sets these once, before the first group. The functions
// take the interpreter lock.
#pragma once

#include <c10/core/Device.h>

#include <algorithm>
#include <cstdint>
#include <functional>
#include <string>

#include "core/hash.hpp"
#include "cuda/compiler.hpp"

namespace papilio::pg {

struct GpuHooks {
  bool sees_gpu = false;
  // Identifies a GPU for the host backend of that name; 0 if that must not run.
  std::function<std::uint64_t(const std::string& backend, c10::Device)> identify;
  std::function<bool()> has_nccl_groups;  // of the program's own
  // The longest timeout of the program's own NCCL groups, in seconds. Streams may wait that long.
  std::function<double()> nccl_timeout;
  std::function<void()> before_exit;
  cuda::CompilerSettings compiler;
  std::string route;         // PAPILIO_GPU_ROUTE
  std::string shared_queue;  // a warning for the first use of the slices, or empty
};

inline GpuHooks& gpuHooks() {
  static auto* hooks = new GpuHooks;
  return *hooks;
}

// Returns fault::HostBallot::gpu for a CUDA device on the host with that number.
inline std::uint32_t numberOfGpu(const std::string& backend, c10::Device device,
                                 std::uint32_t host) {
  const std::uint64_t gpu = gpuHooks().identify(backend, device);
  return gpu == 0 ? 0 : std::max(static_cast<std::uint32_t>(hashCombine(gpu, host)), 1U);
}

}  // namespace papilio::pg
