#include "engine/kernels/two_bits.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "core/codec.hpp"
#include "engine/kernels/clones.hpp"

namespace papilio::engine::tile {
namespace {

constexpr std::int32_t kMagnitude = 0x7fff0000;  // of a float32 that is cut to bfloat16
constexpr std::int32_t kInfinity = 0x7f800000;
constexpr std::uint32_t kNan = 0x7fc00000U;
constexpr std::uint32_t kHasNan = 0x8000U;  // in the levels
constexpr std::uint32_t kNanCode = 1;
constexpr int kUnitBits = 21;  // the sum of a block then fits into 31 bits
constexpr std::uint64_t kGroup = 8;
constexpr int kSplits = 4;

// Magnitudes are held as the bits of a float32, whose order is that of the numbers.
using Words = std::array<std::int32_t, kCodecBlock>;
using Codes = std::array<std::uint8_t, kCodecBlock>;

struct Levels {
  std::int32_t low = 0;
  std::int32_t high = 0;
};

// The helpers are inlined, so that they have the instruction set of each clone.

// 2^exponent as a product, because it may be beyond the range of a float32.
struct Power {
  explicit Power(int exponent)
      : first(std::bit_cast<float>((127 + exponent / 2) << 23)),
        second(std::bit_cast<float>((127 + exponent - exponent / 2) << 23)) {}
  float times(float value) const { return value * first * second; }
  float first;
  float second;
};

[[gnu::always_inline]] inline std::int32_t quietestGroup(const Words& units, std::uint64_t n) {
  std::int32_t least = INT32_MAX;
  for (std::uint64_t group = 0; group < n / kGroup; ++group) {
    std::int32_t sum = 0;
    for (std::uint64_t i = 0; i < kGroup; ++i) sum += units[group * kGroup + i];
    least = std::min(least, sum);
  }
  return least / static_cast<std::int32_t>(kGroup);
}

// By how much this level reduces the squared error of elements with this sum and count.
std::int64_t gainOf(std::int64_t level, std::int64_t sum, std::int64_t count) {
  return level * (2 * sum - count * level);
}

[[gnu::always_inline]] inline Levels fit(const Words& magnitudes, std::uint64_t n, Levels range) {
  const int shift = kUnitBits + 127 - std::max(range.high >> 23, 1);
  const Power up(shift);
  const auto inUnits = [&](std::int32_t bits) {
    return static_cast<std::int32_t>(up.times(std::bit_cast<float>(bits)));
  };
  alignas(64) Words units;
  std::int32_t total = 0;
  for (std::uint64_t i = 0; i < n; ++i) total += units[i] = inUnits(magnitudes[i]);
  const std::int32_t cap = range.low == 0 ? 0 : quietestGroup(units, n);

  Levels best;
  std::int64_t best_gain = -1;
  for (int split = 1; split <= kSplits; ++split) {
    const std::int32_t border = inUnits(range.high) >> split;
    std::int32_t sum = 0;
    std::int32_t count = 0;
    for (std::uint64_t i = 0; i < n; ++i) {
      const std::int32_t above = -static_cast<std::int32_t>(units[i] > border);
      sum += units[i] & above;
      count -= above;
    }
    const std::int32_t rest = static_cast<std::int32_t>(n) - count;
    const Levels levels{std::min(cap, (total - sum) / std::max(rest, 1)), sum / std::max(count, 1)};
    const auto gain = gainOf(levels.low, total - sum, rest) + gainOf(levels.high, sum, count);
    if (gain <= best_gain) continue;
    best = levels;
    best_gain = gain;
  }
  const Power down(-shift);
  const auto inBits = [&](std::int32_t level) {
    return std::bit_cast<std::int32_t>(down.times(static_cast<float>(level))) & kMagnitude;
  };
  return {inBits(best.low), inBits(best.high)};
}

[[gnu::always_inline]] inline Levels levelsOf(const Words& magnitudes, std::uint64_t n) {
  std::int32_t least = kInfinity;
  std::int32_t most = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    least = std::min(least, magnitudes[i]);
    most = std::max(most, magnitudes[i]);
  }
  std::int32_t between = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    between |= std::min(magnitudes[i] - least, most - magnitudes[i]);
  }
  return between == 0 ? Levels{least, most} : fit(magnitudes, n, {least, most});
}

}  // namespace

PAPILIO_CLONES void toInt2(const float* in, std::uint64_t n, std::byte* levels, std::byte* codes) {
  alignas(64) Words magnitudes;
  std::int32_t largest = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::int32_t magnitude = std::bit_cast<std::int32_t>(in[i]) & kMagnitude;
    magnitudes[i] = magnitude < kInfinity ? magnitude : 0;
    largest = std::max(largest, magnitude);
  }
  const bool has_nan = largest >= kInfinity;
  const auto [low, high] = levelsOf(magnitudes, n);
  const std::uint32_t both = static_cast<std::uint32_t>(high | low >> 16) | (has_nan ? kHasNan : 0);
  std::memcpy(levels, &both, sizeof both);

  const auto middle =
      std::bit_cast<std::int32_t>(std::bit_cast<float>(low) / 2 + std::bit_cast<float>(high) / 2);
  alignas(64) Codes each{};
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::uint32_t sign = std::bit_cast<std::uint32_t>(in[i]) >> 31;
    each[i] = static_cast<std::uint8_t>(sign | (magnitudes[i] > middle ? 2U : 0U));
  }
  for (std::uint64_t i = 0; has_nan && i < n; ++i) {
    const bool finite = (std::bit_cast<std::int32_t>(in[i]) & kMagnitude) < kInfinity;
    if (each[i] < 2) each[i] = finite ? 0 : kNanCode;
  }
  for (std::uint64_t i = 0; i < (n + 3) / 4; ++i) {
    std::uint32_t four = 0;
    std::memcpy(&four, &each[4 * i], sizeof four);
    codes[i] = static_cast<std::byte>(four | four >> 6 | four >> 12 | four >> 18);
  }
}

PAPILIO_CLONES void fromInt2(const std::byte* levels, const std::byte* codes, std::uint64_t n,
                             float* out) {
  std::uint32_t both = 0;
  std::memcpy(&both, levels, sizeof both);
  const std::uint32_t low = both << 16 & std::uint32_t{kMagnitude};
  const std::uint32_t high = both & std::uint32_t{kMagnitude};
  const std::uint32_t nan_code = (both & kHasNan) != 0 ? kNanCode : UINT32_MAX;
  alignas(64) Codes each;
  for (std::uint64_t i = 0; i < (n + 3) / 4; ++i) {
    const auto byte = std::to_integer<std::uint32_t>(codes[i]);
    const std::uint32_t four = (byte | byte << 6 | byte << 12 | byte << 18) & 0x03030303U;
    std::memcpy(&each[4 * i], &four, sizeof four);
  }
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::uint32_t code = each[i];
    const std::uint32_t value = (code >= 2 ? high : low) | code << 31;
    out[i] = std::bit_cast<float>(code == nan_code ? kNan : value);
  }
}

}  // namespace papilio::engine::tile
