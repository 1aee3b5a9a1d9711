// The device memory of one call in an attempt. The attempt works on this copy, so the program's
// tensor is intact if it fails. All methods enqueue their work in the current stream.
#pragma once

#include <ATen/ATen.h>

#include <optional>

#include "slices/attempt.hpp"

namespace papilio::pg {

class GpuBuffers {
 public:
  // Without a plan, the buffers are for an all-reduce within a single node. Returns nothing if the
  // device has no memory for them.
  static std::optional<GpuBuffers> allocate(const at::Tensor& input, const slices::Plan* plan);
  bool suits(const slices::Plan* plan) const { return node_size_ == sizeOf(plan); }

  // NCCL adds weighted copies, whereas the kernel applies the weight of a single rank itself.
  void fill(float weight);
  const at::Tensor& values() const { return values_; }  // flat
  const at::Tensor& sum() const { return sum_; }        // the output of the reduce-scatter
  // The bytes of all slices of the result, in the memory of the values.
  at::Tensor gathered() const;
  slices::BatchEntry entry(DType dtype, double times, std::uint64_t seed) const;
  // Returns the result in the input's shape. A single node's sum still needs the given factor.
  at::Tensor result(double times, double over) const;

 private:
  static std::uint32_t sizeOf(const slices::Plan* plan) {
    return plan != nullptr ? plan->nodeSize() : 0;
  }

  at::Tensor input_;
  at::Tensor values_;
  at::Tensor sum_;
  std::uint32_t node_size_ = 0;
};

// Multiplies and then divides in place, as the CPU does.
void scaleSum(const at::Tensor& values, double times, double over);

}  // namespace papilio::pg
