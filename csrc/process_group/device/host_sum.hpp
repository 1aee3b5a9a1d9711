// The device memory and the arithmetic of one RelayedAverage. The host backend works on a copy,
// so the input is still intact if it fails.
#pragma once

#include <ATen/ATen.h>

#include <vector>

#include "fault/report.hpp"
#include "process_group/device/device_op.hpp"

namespace papilio::pg {

class HostSum {
 public:
  using Slices = std::vector<fault::ReportChunk>;

  explicit HostSum(DeviceOp& op) : op_(op), input_(op.staged().onDevice().detach()) {}

  // Makes the copy. Returns false if there is no memory for it, or if `scans` finds NaN or Inf.
  bool prepare(float weight, bool scans);
  const at::Tensor& values() const { return values_; }  // weighted, in float32 or float64
  void scale(double times, double over);
  void deliver() {
    op_.deliver([result = values_.view(input_.sizes())] { return result; });
  }

  // Only these slices of the values go to host memory.
  void stage(const Slices& slices);
  // Replaces the values by the bytes of these slices of the result, and zeros elsewhere. A sum of
  // integers then gathers the result exactly; one of floats would lose the sign of a zero.
  at::Tensor spread(const Slices& slices);

 private:
  DeviceOp& op_;
  const at::Tensor input_;
  at::Tensor values_;  // flat
};

}  // namespace papilio::pg
