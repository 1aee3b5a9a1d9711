// The part of papilio._C that papilio/_backend/group uses.
#pragma once

#include <torch/csrc/utils/pybind.h>

#include "process_group/backend.hpp"

namespace papilio::pg {

void bindMembership(
    pybind11::class_<BackendPapilio, c10::intrusive_ptr<BackendPapilio>, c10d::Backend> backend);
// The machines of fault/membership, with times in seconds.
void bindMembershipRules(pybind11::module_& m);

}  // namespace papilio::pg
