#include "process_group/python/outer_step_python.hpp"

#include <pybind11/stl.h>

#include "engine/kernels/outer_step.hpp"
#include "process_group/collectives/convert.hpp"

namespace papilio::pg {
namespace {

namespace py = pybind11;
using OptionalTensor = std::optional<at::Tensor>;

std::byte* elementsOf(const OptionalTensor& tensor, const at::Tensor& buffer, bool narrow = false) {
  if (!tensor) return nullptr;
  const auto type = tensor->scalar_type();
  const bool fits = type == buffer.scalar_type() ||
                    (narrow && (type == at::kFloat || type == at::kHalf || type == at::kBFloat16));
  TORCH_CHECK_VALUE(
      fits && tensor->is_cpu() && tensor->is_contiguous() && tensor->numel() == buffer.numel(),
      "papilio: the outer step needs contiguous CPU tensors of one length and matching types");
  return static_cast<std::byte*>(tensor->mutable_data_ptr());
}

engine::OuterArrays arraysOf(const at::Tensor& buffer, const OptionalTensor& base = {},
                             const OptionalTensor& weights = {},
                             const OptionalTensor& momentum = {}) {
  TORCH_CHECK_VALUE(buffer.scalar_type() == at::kFloat || buffer.scalar_type() == at::kDouble,
                    "papilio: the outer step needs a buffer of float32 or float64");
  return {dtypeOf(buffer),
          dtypeOf(base.value_or(buffer)),
          static_cast<std::uint64_t>(buffer.numel()),
          elementsOf(buffer, buffer),
          elementsOf(base, buffer, /*narrow=*/true),
          elementsOf(weights, buffer),
          elementsOf(momentum, buffer)};
}

double takeProgressOf(const at::Tensor& buffer, const at::Tensor& base) {
  return engine::takeProgress(arraysOf(buffer, base));
}

double scaleBufferOf(const at::Tensor& buffer, double factor) {
  return engine::scaleBuffer(arraysOf(buffer), factor);
}

void leaveCorrectionOf(const at::Tensor& buffer, const at::Tensor& base, const at::Tensor& weights,
                       const OptionalTensor& ahead) {
  engine::leaveCorrection(arraysOf(buffer, base, weights, ahead), ahead.has_value());
}

std::uint32_t outerDigestOf(const at::Tensor& weights, const OptionalTensor& momentum,
                            std::uint64_t start) {
  return engine::outerDigest(arraysOf(weights, {}, weights, momentum), start);
}

std::uint32_t applyMeanOf(const at::Tensor& buffer, const at::Tensor& base,
                          const at::Tensor& weights, const OptionalTensor& velocity,
                          std::uint64_t start, bool looks_ahead, double rate, double momentum) {
  return engine::applyMean(arraysOf(buffer, base, weights, velocity), {looks_ahead, rate, momentum},
                           start);
}

}  // namespace

void bindOuterStep(py::module_& m) {
  using Unlocked = py::call_guard<py::gil_scoped_release>;
  m.def("take_progress", &takeProgressOf, Unlocked());
  m.def("scale_buffer", &scaleBufferOf, Unlocked());
  m.def("leave_correction", &leaveCorrectionOf, Unlocked());
  m.def("outer_digest", &outerDigestOf, Unlocked());
  m.def("apply_mean", &applyMeanOf, Unlocked());
}

}  // namespace papilio::pg
