// How a contribution enters a weighted sum.
#pragma once

#include <algorithm>
#include <cmath>

#include "core/wire.hpp"
#include "fault/host_share.hpp"

namespace papilio::fault {

struct Term {
  double weight = 1;      // of all ranks that it represents
  float coefficient = 1;  // by which the payload is multiplied
  std::uint32_t ranks = 1;
};

// A relay divides its weighted sum by this power of two, which is exact and keeps very small or
// large weights from exhausting the range of float16.
inline double partialSumUnit(double weight, std::uint32_t ranks) {
  if (weight <= 0 || ranks == 0) return 1;
  return std::ldexp(1.0, std::clamp(std::ilogb(weight / ranks), -126, 127));
}

inline Term termOf(const DataHeader& contribution) {
  if (contribution.shape.clipped) return {1, 1, 1};  // a sender must not choose its own influence
  const auto weight = static_cast<double>(contribution.weight);
  if ((contribution.flags & kOfHost) == 0) return {weight, contribution.weight, 1};
  const std::uint32_t ranks = contribution.contributors.count();
  if ((contribution.flags & kFromRelay) != 0) {
    const double sum = contribution.weight_sum;
    return {sum, static_cast<float>(partialSumUnit(sum, ranks)), ranks};
  }
  return {weight, combinedIsSum(contribution.shape.dtype) ? 1.0F : contribution.weight, ranks};
}

}  // namespace papilio::fault
