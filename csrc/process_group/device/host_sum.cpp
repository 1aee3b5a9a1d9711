#include "process_group/device/host_sum.hpp"

#include "process_group/device/gpu_buffers.hpp"

namespace papilio::pg {

namespace {

at::Tensor sliceOf(const at::Tensor& tensor, const fault::ReportChunk& slice) {
  return tensor.view(-1).slice(0, static_cast<std::int64_t>(slice.start),
                               static_cast<std::int64_t>(slice.stop));
}

}  // namespace

bool HostSum::prepare(float weight, bool scans) {
  bool usable = false;
  op_.run("the preparation of a sum", [&] {
    const auto type = input_.scalar_type() == at::kDouble ? at::kDouble : at::kFloat;
    try {
      values_ = at::empty({input_.numel()}, at::TensorOptions(input_.device()).dtype(type));
      values_.view(input_.sizes()).copy_(input_, /*non_blocking=*/true);
      if (weight != 1.0F) values_.mul_(weight);
      usable = !scans || at::isfinite(values_).all().item<bool>();
    } catch (const c10::OutOfMemoryError&) {
      // Staging needs no device memory.
    }
  });
  return usable;
}

void HostSum::scale(double times, double over) {
  op_.enqueue("the scaling of a sum", [&] { scaleSum(values_, times, over); });
}

void HostSum::stage(const Slices& slices) {
  op_.run("the copy of a sum to the host", [&] {
    const at::Tensor& host = op_.staged().onHost();
    for (const auto& slice : slices) {
      sliceOf(host, slice).copy_(sliceOf(values_, slice).to(host.dtype()), /*non_blocking=*/true);
    }
  });
}

at::Tensor HostSum::spread(const Slices& slices) {
  values_ = values_.view(input_.scalar_type()).slice(0, 0, input_.numel());
  op_.run("the copy of a result from the host", [&] {
    values_.zero_();
    for (const auto& slice : slices) {
      sliceOf(values_, slice).copy_(sliceOf(op_.staged().onHost(), slice), /*non_blocking=*/true);
    }
  });
  return values_.view(at::kByte);
}

}  // namespace papilio::pg
