#include "engine/kernels/picks.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <limits>

#include "engine/kernels/clones.hpp"
#include "engine/kernels/half.hpp"
#include "engine/kernels/lane_sum.hpp"

namespace papilio::engine::tile {
namespace {

constexpr std::uint64_t kGroups = kPickBlock / kPickGroup;
constexpr std::int32_t kCodeBits = 15;
constexpr std::uint8_t kNoCode = 16;
constexpr float kQuiet = 1.0F / 3;  // of the usual magnitude

// A key is a magnitude whose lowest bits have been replaced by the element's code.
using Keys = std::array<std::int32_t, kGroups>;
using PickCodes = std::array<std::uint8_t, kGroups>;

[[gnu::always_inline]] inline float magnitudeOf(std::int32_t key) {
  return std::bit_cast<float>(key & ~kCodeBits);
}

[[gnu::always_inline]] inline std::int32_t pickAll(const float* in, Keys& keys) {
  std::int32_t largest = 0;
  for (std::uint64_t group = 0; group < kGroups; ++group) {
    std::int32_t best = 0;
#pragma GCC unroll 8
    for (std::uint32_t place = 0; place < kPickGroup; ++place) {
      const auto bits = std::bit_cast<std::uint32_t>(in[group * kPickGroup + place]);
      const std::uint32_t key = (bits & 0x7ffffff0U) | place << 1 | bits >> 31;
      best = std::max(best, static_cast<std::int32_t>(key));
    }
    keys[group] = best;
    largest = std::max(largest, best);
  }
  return largest;
}

// Gives the groups with kNoCode the rarest code of the others, and returns it.
std::uint8_t chooseZeroCode(PickCodes& codes, std::uint64_t groups, std::uint32_t draw) {
  std::array<std::uint32_t, kNoCode + 1> counts{};
  for (std::uint64_t group = 0; group < groups; ++group) ++counts[codes[group]];
  // The search begins at a random code, so that ties do not always silence the same weights.
  std::uint8_t rarest = draw % kNoCode;
  for (std::uint32_t step = 1; step < kNoCode; ++step) {
    const std::uint8_t code = (draw + step) % kNoCode;
    if (counts[code] < counts[rarest]) rarest = code;
  }
  std::ranges::replace(codes, kNoCode, rarest);
  return rarest;
}

}  // namespace

PAPILIO_CLONES void toPicks(const float* in, std::uint64_t n, std::uint32_t draw, std::byte* out) {
  alignas(64) std::array<float, kPickBlock> padded;
  if (n < kPickBlock) {
    std::fill(std::copy_n(in, n, padded.begin()), padded.end(), 0.0F);
    in = padded.data();
  }
  alignas(64) Keys keys;
  const float largest = magnitudeOf(pickAll(in, keys));
  // Magnitudes are relative to the largest one, so that their squares neither vanish nor overflow.
  const float unit = std::max(largest, std::numeric_limits<float>::min());
  const float inverse = 1 / unit;
  alignas(64) std::array<float, kGroups> sizes;
  for (std::uint64_t group = 0; group < kGroups; ++group) {
    sizes[group] = magnitudeOf(keys[group]) * inverse;
  }
  const auto total = laneSum<float>(kGroups, [&](auto i) { return sizes[i]; });
  const float usual = laneSum<float>(kGroups, [&](auto i) { return sizes[i] * sizes[i]; }) / total;

  const std::uint64_t groups = (n + kPickGroup - 1) / kPickGroup;
  alignas(64) PickCodes codes;
  for (std::uint32_t group = 0; group < kGroups; ++group) {
    const float chance = chanceAt(draw, group);
    const bool is_sent = sizes[group] > usual * std::min(kQuiet, chance);
    codes[group] = is_sent ? keys[group] & kCodeBits : kNoCode;
  }
  const bool has_zeros = std::memchr(codes.data(), kNoCode, groups) != nullptr;
  const std::uint8_t zero = has_zeros ? chooseZeroCode(codes, groups, draw) : kNoCode;

  const auto sent =
      laneSum<float>(kGroups, [&](auto i) { return codes[i] == zero ? 0 : sizes[i]; });
  const auto squares =
      laneSum<float>(kPickBlock, [&](auto i) { return (in[i] * inverse) * (in[i] * inverse); });
  const float level = sent > 0 ? squares / sent * unit : 0.0F;
  BFloat16 stored{};
  const bool is_finite = std::isfinite(largest) && std::isfinite(2 * level);
  fromFloat(is_finite ? level : std::numeric_limits<float>::quiet_NaN(), stored);
  std::memcpy(out, &stored, sizeof stored);
  out[sizeof stored] = static_cast<std::byte>(is_finite ? zero : kNoCode);
  for (std::uint64_t i = 0; i < (groups + 1) / 2; ++i) {
    const auto both = (codes[2 * i] & kCodeBits) | (codes[2 * i + 1] & kCodeBits) << 4;
    out[kPickHeader + i] = static_cast<std::byte>(both);
  }
}

PAPILIO_CLONES void fromPicks(const std::byte* in, std::uint64_t n, float* out) {
  BFloat16 stored{};
  std::memcpy(&stored, in, sizeof stored);
  const float level = toFloat(stored);
  std::array<float, kNoCode + 1> values;
  for (std::uint32_t code = 0; code < kNoCode; ++code) values[code] = code % 2 ? -level : level;
  values[std::min(std::to_integer<std::uint8_t>(in[sizeof stored]), kNoCode)] = 0;
  std::fill_n(out, n, 0.0F);
  for (std::uint64_t group = 0; group * kPickGroup < n; ++group) {
    const auto code = std::to_integer<unsigned>(in[kPickHeader + group / 2]) >> group % 2 * 4 & 15U;
    const std::uint64_t place = group * kPickGroup + code / 2;
    if (place < n) out[place] = values[code];
  }
}

}  // namespace papilio::engine::tile
