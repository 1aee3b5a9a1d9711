#include "process_group/device/gpu_buffers.hpp"

namespace papilio::pg {

std::optional<GpuBuffers> GpuBuffers::allocate(const at::Tensor& input, const slices::Plan* plan) {
  GpuBuffers buffers;
  buffers.input_ = input.detach();
  buffers.node_size_ = sizeOf(plan);
  const bool keeps_type = buffers.node_size_ == 1 || input.scalar_type() == at::kDouble;
  const auto options =
      at::TensorOptions(input.device()).dtype(keeps_type ? input.scalar_type() : at::kFloat);
  const auto numel = static_cast<std::uint64_t>(input.numel());
  const auto padded = static_cast<std::int64_t>(plan != nullptr ? plan->paddedSize(numel) : numel);
  try {
    buffers.values_ = at::empty({padded}, options);
    if (buffers.node_size_ > 1) buffers.sum_ = at::empty({padded / buffers.node_size_}, options);
  } catch (const c10::OutOfMemoryError&) {
    return std::nullopt;  // staging needs no device memory
  }
  return buffers;
}

void GpuBuffers::fill(float weight) {
  const at::Tensor elements = values_.slice(0, 0, input_.numel());
  elements.view(input_.sizes()).copy_(input_, /*non_blocking=*/true);
  if (weight != 1.0F && node_size_ != 1) elements.mul_(weight);
  if (values_.numel() > input_.numel()) values_.slice(0, input_.numel()).zero_();
}

at::Tensor GpuBuffers::gathered() const {
  return values_.view(at::kByte).slice(0, 0, values_.numel() * input_.element_size());
}

slices::BatchEntry GpuBuffers::entry(DType dtype, double times, std::uint64_t seed) const {
  const auto bytesOf = [](const at::Tensor& tensor) {
    return tensor.defined() ? static_cast<std::byte*>(tensor.data_ptr()) : nullptr;
  };
  return {{dtype, static_cast<std::uint64_t>(input_.numel()), times, seed, bytesOf(values_)},
          bytesOf(sum_)};
}

at::Tensor GpuBuffers::result(double times, double over) const {
  if (node_size_ != 0) {
    return values_.view(input_.scalar_type()).slice(0, 0, input_.numel()).view(input_.sizes());
  }
  scaleSum(values_, times, over);
  return values_.view(input_.sizes());
}

void scaleSum(const at::Tensor& values, double times, double over) {
  if (times == over) return;
  if (times != 1.0) values.mul_(times);
  // With a scalar divisor, CUDA would multiply by the rounded reciprocal.
  values.div_(at::full({}, over, values.options()));
}

}  // namespace papilio::pg
