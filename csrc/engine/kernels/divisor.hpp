// A sum of k of n members is multiplied by n / k, an average by 1 / k. Conversions to float64 and
// back would cost as much as the sum; a division by k / n in float32 rounds to the same bits.
#pragma once

#include <bit>
#include <cstdint>

#include "engine/kernels/kernels.hpp"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace papilio::engine {

struct Divisor {
  float by = 0;  // zero: multiply
  float inverse = 0;
};

#if defined(__x86_64__)

// Why the bits are the same. Let `by` be an odd number below 2^8 times a power of two. Then x / by
// is no closer than 2^-9 of its last digit to where rounding changes, or it is a float. The product
// in float64 is off by less than 2^-27 of that digit. All this unless something is too small or too
// large for float32, which the processor notes (Noted).
inline Divisor divisorOf(Factor factor) {
  static const bool there = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
  const auto by = static_cast<float>(factor.over / factor.times);
  const bool few_digits = (std::bit_cast<std::uint32_t>(by) & 0xffff) == 0;
  const bool exact = static_cast<double>(by) * factor.times == factor.over;
  if (!there || !few_digits || !exact || !(by > 1e-3F && by < 1e3F)) return {};
  return {by, 1 / by};
}

// What the processor notes about float32 from here on: a result that was too small to be exact, too
// large, or undefined.
class Noted {
 public:
  Noted() : before_(_mm_getcsr()) { _mm_setcsr(before_ & ~kFlags); }
  ~Noted() { _mm_setcsr(_mm_getcsr() | (before_ & kFlags)); }
  Noted(const Noted&) = delete;
  Noted& operator=(const Noted&) = delete;
  bool any() const { return (_mm_getcsr() & kFlags) != 0; }

 private:
  static constexpr unsigned kFlags =
      _MM_EXCEPT_UNDERFLOW | _MM_EXCEPT_OVERFLOW | _MM_EXCEPT_INVALID;
  unsigned before_;
};

#else

inline Divisor divisorOf(Factor) { return {}; }

#endif

}  // namespace papilio::engine
