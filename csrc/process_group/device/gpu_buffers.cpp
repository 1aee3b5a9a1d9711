#include "process_group/device/gpu_buffers.hpp"

#include <cmath>

#include "process_group/device/staged.hpp"

namespace papilio::pg {

namespace {

struct Parts {
  at::ScalarType type;  // of the values
  std::int64_t values;
  at::ScalarType second_type;
  std::int64_t second;
};

Parts partsOf(const at::Tensor& input, GpuBuffers::Layout layout) {
  const at::ScalarType own = input.scalar_type();
  const at::ScalarType wide = own == at::kDouble ? at::kDouble : at::kFloat;
  if (layout == GpuBuffers::kInPlace) {
    return {own, input.numel(), own, isPlain(input) ? 0 : input.numel()};
  }
  if (layout == GpuBuffers::kRelayed) {
    return {wide, input.numel(), own, own == wide ? 0 : input.numel()};
  }
  const auto padded = static_cast<std::int64_t>(
      slices::Plan::paddedSize(static_cast<std::uint64_t>(input.numel()), layout));
  return layout == 1 ? Parts{own, padded, own, 0} : Parts{wide, padded, wide, padded / layout};
}

// The next part then begins on a boundary that suits every kernel.
std::int64_t roomFor(std::int64_t numel, at::ScalarType type) {
  const std::uint64_t aligned = slices::Plan::alignedSize(static_cast<std::uint64_t>(numel));
  return static_cast<std::int64_t>(aligned * c10::elementSize(type));
}

}  // namespace

std::int64_t GpuBuffers::bytesFor(const at::Tensor& input, Layout layout) {
  const Parts parts = partsOf(input, layout);
  return roomFor(parts.values, parts.type) + roomFor(parts.second, parts.second_type) +
         (layout == kRelayed ? roomFor(1, parts.type) : 0);
}

GpuBuffers::GpuBuffers(std::shared_ptr<CallMemory> memory, const at::Tensor& input, Layout layout)
    : memory_(std::move(memory)), input_(input.detach()), layout_(layout) {
  std::int64_t offset = 0;
  const auto take = [&](std::int64_t numel, at::ScalarType type) {
    const auto bytes = numel * static_cast<std::int64_t>(c10::elementSize(type));
    const std::int64_t start = std::exchange(offset, offset + roomFor(numel, type));
    return numel == 0 ? at::Tensor{} : memory_->bytes().narrow(0, start, bytes).view(type);
  };
  const Parts parts = partsOf(input, layout);
  values_ = take(parts.values, parts.type);
  second_ = take(parts.second, parts.second_type);
  if (layout == kRelayed) divisor_ = take(1, parts.type).squeeze();
}

void GpuBuffers::fill(float weight) {
  const at::Tensor elements = values_.slice(0, 0, input_.numel());
  elements.view(input_.sizes()).copy_(input_, /*non_blocking=*/true);
  if (weight != 1.0F && layout_ != 1) elements.mul_(weight);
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
          bytesOf(second_)};
}

// at::isfinite() would allocate masks of the tensor's size.
bool GpuBuffers::isFinite() const {
  try {
    return std::isfinite(at::linalg_vector_norm(values_, INFINITY).item<double>());
  } catch (const c10::OutOfMemoryError&) {
    return false;  // a staged round needs no device memory to tell
  }
}

void GpuBuffers::scale(double times, double over) const {
  if (times == over) return;
  if (times != 1.0) values_.mul_(times);
  // With a scalar divisor, CUDA would multiply by the rounded reciprocal.
  values_.div_(divisor_.fill_(over));
}

at::Tensor GpuBuffers::result() const {
  return values_.view(input_.scalar_type()).slice(0, 0, input_.numel()).view(input_.sizes());
}

}  // namespace papilio::pg
