#include "process_group/device/host_sum.hpp"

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
    buffers_.fill(weight);
    usable = !scans || buffers_.isFinite();
  });
  return usable;
}

void HostSum::scale(double times, double over) {
  op_.enqueue("the scaling of a sum", [&] { buffers_.scale(times, over); });
}

void HostSum::stage(const Slices& slices) {
  op_.run("the copy of a sum to the host", [&] {
    const at::Tensor& host = op_.staged().onHost();
    const at::Tensor& converted = buffers_.second();
    for (const auto& slice : slices) {
      at::Tensor source = sliceOf(values(), slice);
      if (converted.defined()) source = sliceOf(converted, slice).copy_(source);
      sliceOf(host, slice).copy_(source, /*non_blocking=*/true);
    }
  });
}

at::Tensor HostSum::spread(const Slices& slices) {
  const at::Tensor bytes = buffers_.gathered();
  op_.run("the copy of a result from the host", [&] {
    const at::Tensor& host = op_.staged().onHost();
    const at::Tensor result = bytes.view(host.scalar_type()).zero_();
    for (const auto& slice : slices) {
      sliceOf(result, slice).copy_(sliceOf(host, slice), /*non_blocking=*/true);
    }
  });
  return bytes;
}

}  // namespace papilio::pg
