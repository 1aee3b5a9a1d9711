// Sums of float32 tensors, the inner loop of every all-reduce. Pure functions, any thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "engine/kernels/kernels.hpp"

namespace papilio::engine {

// out = factor * (in_0 + in_1 + …) as reduceWeighted() computes it, all weights 1; at least one
// input, `out` may be one of them. True: something in the result is not finite. `behind`: so many
// bytes of each array follow these and come next; they are fetched meanwhile.
bool sumFloats(std::span<const ReduceInput> inputs, std::uint64_t numel, Factor factor,
               std::byte* out, std::uint64_t behind = 0);

}  // namespace papilio::engine
