// Papilio's kernels (cuda/kernels.cu), compiled for the CPU.
#pragma once

#include <cstddef>
#include <string_view>
#include <variant>

#include "cuda/bodies.hpp"

namespace stand_in {

// Runs all threads of a grid, one after another. The pointers must be those that the CPU can reach.
template <class Arguments>
using RunGrid = void (*)(const Arguments& arguments, unsigned blocks);

struct Kernel {
  const char* symbol;    // "papilio_average_float32"
  const char* function;  // "average"
  std::size_t element_bytes;
  std::variant<RunGrid<papilio::cuda::AverageArguments>, RunGrid<papilio::cuda::ChecksumArguments>,
               RunGrid<papilio::cuda::ContributeArguments>,
               RunGrid<papilio::cuda::ProjectArguments>>
      run;
};

// Returns null for a kernel that is not Papilio's.
const Kernel* findKernel(std::string_view symbol);

}  // namespace stand_in
