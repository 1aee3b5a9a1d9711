#include "process_group/python/average_python.hpp"

#include <pybind11/stl.h>

#include <algorithm>
#include <cmath>

#include "engine/validation/clipping.hpp"

namespace papilio::pg {
namespace {

namespace py = pybind11;
using engine::Clipping;

ContributorSet setOf(const std::vector<std::uint32_t>& ranks) {
  ContributorSet out;
  for (const std::uint32_t rank : ranks) {
    if (rank >= kMaxRanks) throw py::value_error("papilio: no rank " + std::to_string(rank));
    out.insert(Rank{rank});
  }
  return out;
}

std::shared_ptr<Clipping> makeClipping(std::vector<double> scales,
                                       const std::vector<std::uint32_t>& untrusted, double ceiling,
                                       const std::vector<std::uint32_t>& retained) {
  const auto valid = [](double scale) { return std::isfinite(scale) && scale >= 0; };
  if (!std::ranges::all_of(scales, valid) || !(ceiling >= 0)) {
    throw py::value_error("papilio: clipping needs finite scales and a ceiling of at least 0");
  }
  return std::make_shared<Clipping>(engine::ClipRule{std::move(scales), setOf(untrusted), ceiling},
                                    setOf(retained));
}

std::shared_ptr<Clipping> withoutLimit() {
  engine::ClipRule rule;
  rule.limits = false;
  return std::make_shared<Clipping>(rule, ContributorSet{});
}

py::list takeChunks(Clipping& clipping) {
  py::list out;
  for (auto& chunk : clipping.takeChunks()) {
    const auto elements = std::move(chunk.elements);  // frees each chunk as soon as it is copied
    const py::bytearray bytes(reinterpret_cast<const char*>(elements.data()), elements.size());
    out.append(py::make_tuple(chunk.rank.value, chunk.start, bytes));
  }
  return out;
}

WorkPtr average(BackendPapilio& backend, const at::Tensor& tensor, const std::string& codec,
                const std::shared_ptr<Clipping>& clipping) {
  c10d::AllreduceOptions options;
  options.reduceOp = c10d::ReduceOp::AVG;
  return backend.allreduces().run(tensor, options, codecNamed(codec), clipping);
}

}  // namespace

Codec codecNamed(const std::string& wanted) {
  for (const Codec codec :
       {Codec::raw, Codec::bf16, Codec::fp16, Codec::int8, Codec::int4, Codec::int2}) {
    if (wanted == name(codec)) return codec;
  }
  throw py::value_error("papilio: unknown codec " + wanted);
}

void bindAverage(
    py::module_& m,
    py::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend>& backend) {
  py::class_<Clipping, std::shared_ptr<Clipping>>(m, "Clipping")
      .def(py::init(&makeClipping), py::arg("scales"), py::arg("untrusted"), py::arg("ceiling"),
           py::arg("retained"))
      .def_static("without_limit", &withoutLimit)
      .def("take_chunks", &takeChunks);
  backend.def("_average", &average, py::arg("tensor"), py::arg("codec"),
              py::arg("clipping") = py::none(), py::call_guard<py::gil_scoped_release>());
}

}  // namespace papilio::pg
