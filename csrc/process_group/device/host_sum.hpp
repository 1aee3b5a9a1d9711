// The device memory and the arithmetic of one RelayedAverage. The host backend works on a copy,
// so the input is still intact if it fails.
#pragma once

#include <ATen/ATen.h>

#include <vector>

#include "fault/report.hpp"
#include "process_group/device/gpu_call.hpp"

namespace papilio::pg {

class HostSum {
 public:
  using Slices = std::vector<fault::ReportChunk>;

  // The call has memory, and it is that call's turn.
  explicit HostSum(const GpuCall& call)
      : op_(*call.op), buffers_(call.memory, op_.staged().onDevice(), GpuBuffers::kRelayed) {}

  // Makes the copy. Returns false if `scans` finds NaN or Inf.
  bool prepare(float weight, bool scans);
  const at::Tensor& values() const { return buffers_.values(); }  // weighted, in float32 or float64
  CallMemory& memory() const { return buffers_.memory(); }
  void scale(double times, double over);
  void deliver() {
    op_.deliver([buffers = buffers_] { return buffers.result(); });
  }

  // Only these slices of the values go to host memory.
  void stage(const Slices& slices);
  // Replaces the values by the bytes of these slices of the result, and zeros elsewhere. A sum of
  // integers then gathers the result exactly; one of floats would lose the sign of a zero.
  at::Tensor spread(const Slices& slices);

 private:
  DeviceOp& op_;
  GpuBuffers buffers_;
};

}  // namespace papilio::pg
