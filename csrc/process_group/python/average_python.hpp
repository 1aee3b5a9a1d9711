// Averages with a codec or a clipping rule of their own, for papilio._diloco and _job.audits.
#pragma once

#include <torch/csrc/utils/pybind.h>

#include "process_group/backend.hpp"

namespace papilio::pg {

Codec codecNamed(const std::string& wanted);  // throws ValueError

void bindAverage(
    pybind11::module_& m,
    pybind11::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend>& backend);

}  // namespace papilio::pg
