#include "engine/kernels/float_sum.hpp"

#include <algorithm>
#include <array>
#include <cstring>

#include "core/ask_ahead.hpp"
#include "engine/kernels/clones.hpp"
#include "engine/kernels/divisor.hpp"

namespace papilio::engine {
namespace {

using Eight [[gnu::vector_size(32)]] = float;  // half a line of the cache
using Bits [[gnu::vector_size(32)]] = std::uint32_t;
using FourWide [[gnu::vector_size(32)]] = double;
constexpr std::uint64_t kLine = 2 * sizeof(Eight);
constexpr std::size_t kAtOnce = 4;

// In float64, four at a time: registers of eight doubles are rare, and what is longer than a
// register goes through memory. Element by element, of which GCC makes one conversion; of
// __builtin_convertvector it makes several.
#define PAPILIO_MULTIPLY(eight, factor)                                                         \
  if (factor != 1) {                                                                            \
    const FourWide a = FourWide{(eight)[0], (eight)[1], (eight)[2], (eight)[3]} * (factor);     \
    const FourWide b = FourWide{(eight)[4], (eight)[5], (eight)[6], (eight)[7]} * (factor);     \
    eight = Eight{static_cast<float>(a[0]), static_cast<float>(a[1]), static_cast<float>(a[2]), \
                  static_cast<float>(a[3]), static_cast<float>(b[0]), static_cast<float>(b[1]), \
                  static_cast<float>(b[2]), static_cast<float>(b[3])};                          \
  }

// out = the sum of `Count` inputs, whole lines, after Finish(); and whether a NaN or an infinity is
// in it: x * 0 is zero for all others. The inputs come from memory side by side, each asked for
// ahead, up to `room`: what lies behind their end may be in use by another rank. Vectors are cut to
// what a processor has before anything is inlined, so each clone needs the text itself.
#define PAPILIO_SUM_LINES(Clones, Name, Count, Factor, Finish)                                 \
  Clones bool Name##Count(const std::byte* const* in, std::uint64_t bytes, std::uint64_t room, \
                          const Factor factor, std::byte* out) {                               \
    constexpr std::uint64_t kAhead = 2048;                                                     \
    Bits odd = {};                                                                             \
    for (std::uint64_t at = 0; at < bytes; at += kLine) {                                      \
      Eight low, high;                                                                         \
      std::memcpy(&low, in[0] + at, sizeof low); /* at any address */                          \
      std::memcpy(&high, in[0] + at + sizeof low, sizeof high);                                \
      const bool more = at + kAhead < room;                                                    \
      if (more) askToRead(in[0] + at + kAhead);                                                \
      _Pragma("GCC unroll 4") for (int k = 1; k < Count; ++k) {                                \
        Eight a, b;                                                                            \
        std::memcpy(&a, in[k] + at, sizeof a);                                                 \
        std::memcpy(&b, in[k] + at + sizeof a, sizeof b);                                      \
        if (more) askToRead(in[k] + at + kAhead);                                              \
        low += a;                                                                              \
        high += b;                                                                             \
      }                                                                                        \
      Finish(low, factor) Finish(high, factor) odd |=                                          \
          reinterpret_cast<Bits>(low * 0) | reinterpret_cast<Bits>(high * 0);                  \
      if (more) askToWrite(out + at + kAhead);                                                 \
      std::memcpy(out + at, &low, sizeof low);                                                 \
      std::memcpy(out + at + sizeof low, &high, sizeof high);                                  \
    }                                                                                          \
    bool found = false;                                                                        \
    for (int lane = 0; lane < 8; ++lane) found = found || odd[lane] << 1 != 0;                 \
    return found;                                                                              \
  }

PAPILIO_SUM_LINES(PAPILIO_CLONES, sumLines, 1, double, PAPILIO_MULTIPLY)
PAPILIO_SUM_LINES(PAPILIO_CLONES, sumLines, 2, double, PAPILIO_MULTIPLY)
PAPILIO_SUM_LINES(PAPILIO_CLONES, sumLines, 3, double, PAPILIO_MULTIPLY)
PAPILIO_SUM_LINES(PAPILIO_CLONES, sumLines, 4, double, PAPILIO_MULTIPLY)

#if defined(__x86_64__)

#define PAPILIO_FMA __attribute__((target("avx2,fma")))

// The bits of a division, without the divider. Here q is off by at most 2 digits; what that leaves,
// q * by - x, fits into a float and is exact; and taking its share off again, rounded once, is off
// by 2^-22 of a digit before that rounding.
PAPILIO_FMA inline __m256 quotient(__m256 eight, Divisor divisor) {
  const __m256 by = _mm256_set1_ps(divisor.by);
  const __m256 inverse = _mm256_set1_ps(divisor.inverse);
  const __m256 q = eight * inverse;
  return _mm256_fnmadd_ps(_mm256_fmsub_ps(q, by, eight), inverse, q);
}

#define PAPILIO_DIVIDE(eight, divisor) eight = quotient(eight, divisor);

PAPILIO_SUM_LINES(PAPILIO_FMA, divideLines, 1, Divisor, PAPILIO_DIVIDE)
PAPILIO_SUM_LINES(PAPILIO_FMA, divideLines, 2, Divisor, PAPILIO_DIVIDE)
PAPILIO_SUM_LINES(PAPILIO_FMA, divideLines, 3, Divisor, PAPILIO_DIVIDE)
PAPILIO_SUM_LINES(PAPILIO_FMA, divideLines, 4, Divisor, PAPILIO_DIVIDE)
constexpr std::array kQuotients{divideLines1, divideLines2, divideLines3, divideLines4};

// False: the processor noted something, and `out` is of no use.
bool divide(const std::byte* const* in, std::size_t count, std::uint64_t bytes, std::uint64_t room,
            Divisor divisor, std::byte* out, bool& found) {
  const Noted noted;
  found = kQuotients[count - 1](in, bytes, room, divisor, out);
  return !noted.any();
}

#else

bool divide(const std::byte* const*, std::size_t, std::uint64_t, std::uint64_t, Divisor, std::byte*,
            bool&) {
  return false;
}

#endif

struct Scale {
  double factor = 1;
  Divisor divisor{};
};

// Whole lines of arrays that go on for `room` bytes.
bool sumWhole(std::span<const std::byte* const> in, std::uint64_t bytes, std::uint64_t room,
              const Scale& scale, std::byte* out) {
  constexpr std::array kSums{sumLines1, sumLines2, sumLines3, sumLines4};
  bool found = false;
  // What a division left in `out` can be done again as long as all inputs are there.
  if (scale.divisor.by != 0 && !std::ranges::contains(in, out) &&
      divide(in.data(), in.size(), bytes, room, scale.divisor, out, found)) {
    return found;
  }
  return kSums[in.size() - 1](in.data(), bytes, room, scale.factor, out);
}

// Any number of bytes: those behind the last whole line go through one of their own.
bool sumSome(std::span<const std::byte* const> in, std::uint64_t bytes, std::uint64_t room,
             const Scale& scale, std::byte* out) {
  const std::uint64_t whole = bytes / kLine * kLine;
  const bool found = sumWhole(in, whole, room, scale, out);
  if (whole == bytes) return found;
  std::array<std::array<std::byte, kLine>, kAtOnce> rest{};
  std::array<const std::byte*, kAtOnce> from{};
  for (std::size_t k = 0; k < in.size(); ++k) {
    std::memcpy(rest[k].data(), in[k] + whole, bytes - whole);
    from[k] = rest[k].data();
  }
  const bool behind = sumWhole({from.data(), in.size()}, kLine, kLine, scale, rest[0].data());
  std::memcpy(out + whole, rest[0].data(), bytes - whole);
  return found || behind;
}

}  // namespace

bool sumFloats(std::span<const ReduceInput> inputs, std::uint64_t numel, Factor factor,
               std::byte* out, std::uint64_t behind) {
  constexpr std::uint64_t kTile = 16 * 1024;
  Scale scale;
  if (!factor.one()) scale = {factor.times / factor.over, divisorOf(factor)};
  const std::uint64_t bytes = numel * sizeof(float);
  std::array<std::byte, kTile> partial;  // not `out`, which may be one of the inputs
  bool found = false;
  for (std::uint64_t at = 0; at < bytes; at += kTile) {
    const std::uint64_t size = std::min(kTile, bytes - at);
    const std::uint64_t room = bytes - at + behind;
    std::array<const std::byte*, kAtOnce> in{};
    std::size_t count = 0;
    for (std::size_t k = 0; k + 1 < inputs.size(); ++k) {
      in[count++] = inputs[k].data + at;
      if (count < kAtOnce) continue;
      sumSome(in, size, room, {}, partial.data());
      in[0] = partial.data();
      count = 1;
    }
    in[count++] = inputs.back().data + at;
    found = sumSome({in.data(), count}, size, room, scale, out + at) || found;
  }
  return found;
}

}  // namespace papilio::engine
