// The kernels of DiLoCo's outer step, on CPU tensors.
#pragma once

#include <torch/csrc/utils/pybind.h>

namespace papilio::pg {

void bindOuterStep(pybind11::module_& m);

}  // namespace papilio::pg
