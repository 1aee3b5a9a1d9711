// A sum whose additions have a fixed order, whatever the width of the vector unit is.
#pragma once

#include <array>
#include <cstdint>

namespace papilio::engine {

// Returns the sum of term(0) to term(n - 1). It is inlined, so that it has the instruction set of
// its caller's clone.
template <class Sum, class Term>
[[gnu::always_inline]] inline Sum laneSum(std::uint64_t n, Term term) {
  constexpr std::uint64_t kLanes = 256 / sizeof(Sum);
  alignas(64) std::array<Sum, kLanes> lanes{};
  const std::uint64_t whole = n - n % kLanes;
  for (std::uint64_t at = 0; at < whole; at += kLanes) {
#pragma GCC unroll 4  // less than its length, so that this loop is the one that is vectorized
    for (std::uint64_t i = 0; i < kLanes; ++i) lanes[i] += term(at + i);
  }
  for (std::uint64_t i = whole; i < n; ++i) lanes[i - whole] += term(i);
#pragma GCC unroll 8
  for (std::uint64_t half = kLanes / 2; half > 0; half /= 2) {
    for (std::uint64_t i = 0; i < half; ++i) lanes[i] += lanes[i + half];
  }
  return lanes[0];
}

}  // namespace papilio::engine
