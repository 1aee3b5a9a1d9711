#include "process_group/collectives/convert.hpp"

#include "process_group/device/staged.hpp"

#include <c10/core/ScalarType.h>
#include <c10/util/Exception.h>

#include <array>
#include <optional>

#include "process_group/torch_compat.hpp"

namespace papilio::pg {

namespace {

using Counterparts =
    std::array<std::optional<DType>, static_cast<std::size_t>(at::ScalarType::NumOptions)>;

// By name: both sides use torch's.
Counterparts counterparts() {
  Counterparts out;
  for (std::size_t number = 0; number < out.size(); ++number) {
    const auto type = static_cast<at::ScalarType>(number);
    if (type != at::ScalarType::Undefined) out[number] = dtypeNamed(c10::getDtypeNames(type).first);
  }
  return out;
}

}  // namespace

DType dtypeOf(const at::Tensor& tensor) {
  static const Counterparts all = counterparts();
  const auto found = all.at(static_cast<std::size_t>(tensor.scalar_type()));
  TORCH_CHECK_TYPE(found.has_value(), "papilio: tensors of dtype ", tensor.scalar_type(),
                   " are not supported; pass what they are made of (for a quantized one "
                   "int_repr(), its scale and its zero point)");
  return *found;
}

namespace {

double premulFactor(const c10d::ReduceOp& op) {
  const auto* supplement = dynamic_cast<const compat::PreMulSumSupplement*>(op.supplement_.get());
  TORCH_CHECK_VALUE(supplement != nullptr, "papilio: PREMUL_SUM without a factor");
  return supplement->tensor_factor.defined() ? supplement->tensor_factor.item<double>()
                                             : supplement->double_factor;
}

ReduceOp kindOf(const c10d::ReduceOp& op) {
  switch (op.op_) {
    case c10d::ReduceOp::SUM: return ReduceOp::sum;
    case c10d::ReduceOp::AVG: return ReduceOp::avg;
    case c10d::ReduceOp::PREMUL_SUM: return ReduceOp::premul_sum;
    case c10d::ReduceOp::PRODUCT: return ReduceOp::product;
    case c10d::ReduceOp::MIN: return ReduceOp::min;
    case c10d::ReduceOp::MAX: return ReduceOp::max;
    case c10d::ReduceOp::BAND: return ReduceOp::band;
    case c10d::ReduceOp::BOR: return ReduceOp::bor;
    case c10d::ReduceOp::BXOR: return ReduceOp::bxor;
    default: TORCH_CHECK_VALUE(false, "papilio: unknown reduce op ", static_cast<int>(op.op_));
  }
}

}  // namespace

Operation operationOf(const c10d::ReduceOp& op, DType dtype) {
  Operation out;
  out.op = kindOf(op);
  TORCH_CHECK_TYPE(hasArithmetic(dtype), "papilio: ", name(out.op), " of ", name(dtype),
                   " tensors: torch has no arithmetic for this dtype, it can only be moved "
                   "(broadcast, gathers, scatter, all-to-all, send); convert it first");
  TORCH_CHECK_VALUE(supports(dtype, out.op), "papilio: ", name(out.op), " is not defined for ",
                    name(dtype), " tensors");
  if (out.op == ReduceOp::premul_sum) out.premul = premulFactor(op);
  return out;
}

void requireUsable(const at::Tensor& tensor, const char* what) {
  TORCH_CHECK_VALUE(tensor.defined(), "papilio: ", what, " tensor is undefined");
  TORCH_CHECK_VALUE(tensor.layout() == at::kStrided, "papilio: ", what,
                    " tensor must be dense, got layout ", tensor.layout());
  TORCH_CHECK_VALUE(tensor.device().is_cpu() || isStageable(tensor.device().type()),
                    "papilio: ", what, " tensor is on ", tensor.device(),
                    "; papilio handles tensors on the CPU and on CUDA devices");
}

const at::Tensor& single(const std::vector<at::Tensor>& tensors, const char* what) {
  TORCH_CHECK_VALUE(tensors.size() == 1, "papilio: ", what, " takes one tensor per rank, got ",
                    tensors.size());
  return tensors[0];
}

int requireRoot(int64_t root, int size, const char* what) {
  TORCH_CHECK_VALUE(root >= 0 && root < size, "papilio: ", what, " root rank ", root,
                    " is outside the group of ", size, " ranks");
  return static_cast<int>(root);
}

}  // namespace papilio::pg
