// Binds the Linux calls that a Python built for an old C library lacks, as conda-forge's does.
// They raise OSError.
#pragma once

#include <pybind11/pybind11.h>

namespace papilio::keys {

void bindSystemCalls(pybind11::module_& m);

}  // namespace papilio::keys
