// What the result of a collective is made of.
#pragma once

#include "core/dtype.hpp"
#include "core/round_shape.hpp"

namespace papilio {

inline bool isLinear(ReduceOp op) {
  return op == ReduceOp::sum || op == ReduceOp::avg || op == ReduceOp::premul_sum;
}

// Whether the call is a mean of floats, or such a mean times the number of ranks. It can then be
// weighted, and can omit a rank. Integer sums are scaled too. In other calls, the next rank
// substitutes for a lost one.
inline bool averages(const RoundShape& shape) {
  return sums(shape.kind) && isLinear(shape.op) && isFloating(shape.dtype);
}

// The result of such a one in a group of so many ranks is the mean, times this.
inline double timesMean(const RoundShape& shape, std::uint32_t ranks) {
  return shape.op == ReduceOp::avg ? 1.0 : static_cast<double>(ranks) * shape.premul;
}

}  // namespace papilio
