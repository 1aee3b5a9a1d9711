// The layout of one call's device memory. Its copy of the tensor lets the call be repeated after a
// fault. All methods enqueue their work in the current stream.
#pragma once

#include <ATen/ATen.h>

#include "process_group/device/call_memory.hpp"
#include "slices/attempt.hpp"

namespace papilio::pg {

class GpuBuffers {
 public:
  // The size of the node, if slices cross the network.
  using Layout = std::uint32_t;
  static constexpr Layout kInPlace = 0;    // NCCL all-reduces the tensor, and the copy is a backup
  static constexpr Layout kRelayed = ~0U;  // NCCL all-reduces the copy, which a round continues

  static std::int64_t bytesFor(const at::Tensor& input, Layout layout);
  GpuBuffers(std::shared_ptr<CallMemory> memory, const at::Tensor& input, Layout layout);

  CallMemory& memory() const { return *memory_; }
  // NCCL adds weighted copies, whereas the kernel applies the weight of a single rank itself.
  void fill(float weight);
  const at::Tensor& values() const { return values_; }  // flat
  // The output of the reduce-scatter, or the room for a conversion or for a contiguous tensor.
  const at::Tensor& second() const { return second_; }
  // The bytes of all slices of the result, in the memory of the values.
  at::Tensor gathered() const;
  slices::BatchEntry entry(DType dtype, double times, std::uint64_t seed) const;
  bool isFinite() const;  // waits for the stream
  // Multiplies the values and then divides them, as the CPU does.
  void scale(double times, double over) const;
  at::Tensor result() const;  // in the input's shape

 private:
  std::shared_ptr<CallMemory> memory_;
  at::Tensor input_;
  Layout layout_;
  at::Tensor divisor_;
  at::Tensor values_;
  at::Tensor second_;
};

}  // namespace papilio::pg
