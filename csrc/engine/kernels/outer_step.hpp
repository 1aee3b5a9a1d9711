// The arithmetic of a DiLoCo round, with one pass over the memory per function. Each operation is
// rounded separately and in a fixed order, so all processors compute the same bits.
#pragma once

#include <cstddef>
#include <cstdint>

#include "core/dtype.hpp"

namespace papilio::engine {

// The same elements of a member's arrays. `base` has the type `narrow`, which is that of the
// model's parameters. The other arrays have the type `wide`, which is float32 or float64.
struct OuterArrays {
  DType wide = DType::float32;
  DType narrow = DType::float32;
  std::uint64_t numel = 0;
  std::byte* buffer = nullptr;
  std::byte* base = nullptr;
  std::byte* weights = nullptr;
  std::byte* momentum = nullptr;  // may be null
};

// With the mean d in the buffer, the weights w and the momentum v:
//
//   no momentum   w += rate * d
//   Nesterov      v = momentum * v + d,  w += rate * (d + momentum * v)
//   looks_ahead   u = rate * v,  w += u + d,  v = (v - u) + momentum * (u + d)
//
// Members train from w, or from w + v if the step looks ahead.
struct OuterStep {
  bool looks_ahead = false;
  double rate = 1;
  double momentum = 0;
};

// The buffer holds the parameters. They become the base, and the buffer their difference from the
// old base. Returns the sum of the squares of that difference.
double takeProgress(const OuterArrays& arrays);

// Multiplies the buffer, and returns the sum of the squares of the products. A factor of 0 also
// clears NaNs.
double scaleBuffer(const OuterArrays& arrays, double factor);

// The point from which members train becomes the base, and the buffer its difference from the old
// base.
void leaveCorrection(const OuterArrays& arrays, bool looks_ahead);

// A checksum of the weights and the momentum, whose elements lie in the whole arrays from `start`
// on. The checksums of ranges that meet at multiples of kDigestTile add up, modulo 2^32.
inline constexpr std::uint64_t kDigestTile = 16384;
std::uint32_t outerDigest(const OuterArrays& arrays, std::uint64_t start);

// Applies the mean, and then does what leaveCorrection() does. Returns the new outerDigest().
std::uint32_t applyMean(const OuterArrays& arrays, const OuterStep& step, std::uint64_t start);

}  // namespace papilio::engine
