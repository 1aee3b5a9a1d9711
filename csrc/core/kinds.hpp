// What the result of a collective is made of.
#pragma once

#include "core/dtype.hpp"
#include "core/round_shape.hpp"

namespace papilio {

// Is it a mean, or one times the number of ranks, of floats? Then it can be weighted, and does
// without a rank. Integer sums are scaled too; otherwise the next rank stands in for a lost one.
inline bool averages(const RoundShape& shape) {
  const bool linear =
      shape.op == ReduceOp::sum || shape.op == ReduceOp::avg || shape.op == ReduceOp::premul_sum;
  return sums(shape.kind) && linear && isFloating(shape.dtype);
}

// The result of such a one in a group of so many ranks is the mean, times this.
inline double timesMean(const RoundShape& shape, std::uint32_t ranks) {
  return shape.op == ReduceOp::avg ? 1.0 : static_cast<double>(ranks) * shape.premul;
}

}  // namespace papilio
