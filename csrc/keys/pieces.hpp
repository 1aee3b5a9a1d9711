// Binds the arithmetic on encoded arrays (engine/kernels/pieces.hpp). It releases the GIL.
#pragma once

#include <pybind11/pybind11.h>

namespace papilio::keys {

void bindPieces(pybind11::module_& m);

}  // namespace papilio::keys
