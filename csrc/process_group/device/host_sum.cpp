#include "process_group/device/host_sum.hpp"

#include <c10/core/InferenceMode.h>

namespace papilio::pg {

HostSum::HostSum(const at::Tensor& input, float weight, bool scans)
    : input_(input.detach()), weight_(weight) {
  const c10::InferenceMode writable_by_other_threads(false);
  const auto type = input.scalar_type() == at::kDouble ? at::kDouble : at::kFloat;
  values_ = at::empty(input.sizes(), at::TensorOptions(input.device()).dtype(type));
  if (scans) finite_ = at::empty({}, at::TensorOptions(at::kBool).pinned_memory(true));
}

void HostSum::prepare() const {
  values_.copy_(input_, /*non_blocking=*/true);
  if (weight_ != 1.0F) values_.mul_(weight_);
  if (finite_.defined()) finite_.copy_(at::isfinite(values_).all(), /*non_blocking=*/true);
}

at::Tensor HostSum::scale(double times, double over) const {
  if (times != over) {
    if (times != 1.0) values_.mul_(times);
    // With a scalar divisor, CUDA would multiply by the rounded reciprocal.
    values_.div_(at::full({}, over, values_.options()));
  }
  return values_.to(input_.scalar_type());
}

}  // namespace papilio::pg
