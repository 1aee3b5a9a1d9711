// The launch of one of Papilio's kernels: it checks the arguments, counts and injects faults.
#pragma once

#include "kernel_code.hpp"
#include "machine.hpp"

namespace stand_in {

// Copies the kernel's struct of arguments. A bad pointer in it causes a sticky error when the
// stream reaches the kernel.
void launchKernel(const Kernel& kernel, const void* arguments, unsigned blocks,
                  CUstream_st& stream);

}  // namespace stand_in
