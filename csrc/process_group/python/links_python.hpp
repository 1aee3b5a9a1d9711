// Links and plans, for papilio._internet and papilio._membership.links.
#pragma once

#include <torch/csrc/utils/pybind.h>

#include "process_group/backend.hpp"

namespace papilio::pg {

void bindLinks(
    pybind11::module_& m,
    pybind11::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend>& backend);

}  // namespace papilio::pg
