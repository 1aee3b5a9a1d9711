// A large average in the device queue. The vote of an earlier call can commit it.
#pragma once

#include <optional>

#include "engine/engine.hpp"
#include "process_group/device/ballots.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/gpu_buffers.hpp"

namespace papilio::pg {

class DeviceQueue;
class GpuAverager;

// The issuing thread fills it in, and only the device thread uses it once it is queued.
struct GpuCall {
  std::shared_ptr<GpuAverager> averager;
  RoundShape shape;
  std::uint32_t gpu = 0;  // see fault::HostBallot
  // The process has other communicators, which a launch from Papilio's threads could block.
  bool beside_nccl = false;
  std::shared_ptr<CallMemory> memory{};  // without it, the call is staged
  std::shared_ptr<DeviceOp> op{};        // null for a CPU tensor
  bool recorded = false;                 // the result must pass through host memory
  std::optional<engine::Completion> ended{};

  bool hasMemoryFor(GpuBuffers::Layout layout) const {
    return memory && !memory->isSpoiled() &&
           memory->bytes().numel() >= GpuBuffers::bytesFor(op->staged().onDevice(), layout);
  }
  std::uint32_t signature() const {
    return static_cast<std::uint32_t>(schemaOf(shape, {}, {}).value);
  }
};

using GpuCalls = std::vector<std::shared_ptr<GpuCall>>;

// The call at the head of the device queue.
struct GpuTurn {
  const std::shared_ptr<GpuCall>& call;
  engine::AllreduceRequest& request;
  Ballots& ballots;
  std::weak_ptr<engine::Group> group;
  const DeviceQueue& queue;
};

}  // namespace papilio::pg
