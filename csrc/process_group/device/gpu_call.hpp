// A large average in the device queue. An earlier call can take it into its batch.
#pragma once

#include <optional>

#include "engine/engine.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/gpu_buffers.hpp"

namespace papilio::pg {

class GpuAverager;

// The issuing thread fills it in, and only the device thread uses it afterwards.
struct GpuCall {
  std::shared_ptr<GpuAverager> averager;
  RoundShape shape;
  std::uint32_t gpu = 0;                 // see fault::HostBallot
  std::shared_ptr<CallMemory> memory{};  // without it, the call is staged
  std::shared_ptr<DeviceOp> op{};        // null for a CPU tensor
  bool recorded = false;                 // the result must pass through host memory
  std::optional<engine::Completion> ended{};

  bool hasMemoryFor(GpuBuffers::Layout layout) const {
    return memory && !memory->isSpoiled() &&
           memory->bytes().numel() >= GpuBuffers::bytesFor(op->staged().onDevice(), layout);
  }
};

using GpuCalls = std::vector<std::shared_ptr<GpuCall>>;

}  // namespace papilio::pg
