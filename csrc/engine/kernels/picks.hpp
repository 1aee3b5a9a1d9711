// One block of the sparse codec, in which miners upload about half a bit per element.
//
// A block has a level (bfloat16), one byte with the code that means zero, and a code of four bits
// for each group of eight elements, the first in the low bits. A code names the element with the
// largest magnitude (bits 1 to 3) and its sign (bit 0). That element decodes to the level with this
// sign, and the other seven decode to zero.
//
// - The level makes the inner product of the decoded block with the original equal to the
//   original's squared norm. The mean of many updates then moves as far as that of dense ones.
// - A group whose largest magnitude is below a third of the block's usual one is sent only with a
//   matching chance. Otherwise a frozen or rarely used weight would drift at its neighbours' speed.
// - If some groups are zero, the code that the others use least stands for zero, and those that
//   would have used it are zero too. A byte of 16 or more says that no code does.
// - A block with NaN or infinity has a level of NaN, and so has one whose level would overflow.
#pragma once

#include <cstddef>
#include <cstdint>

namespace papilio::engine::tile {

inline constexpr std::uint64_t kPickBlock = 1024;  // elements
inline constexpr std::uint64_t kPickGroup = 8;
inline constexpr std::uint64_t kPickHeader = 3;  // bytes

constexpr std::uint64_t pickBytes(std::uint64_t numel) {
  const std::uint64_t blocks = (numel + kPickBlock - 1) / kPickBlock;
  return blocks * kPickHeader + (numel + 2 * kPickGroup - 1) / (2 * kPickGroup);
}

// `n` is between 1 and kPickBlock. `draw` is a uniform random number.
void toPicks(const float* in, std::uint64_t n, std::uint32_t draw, std::byte* out);
void fromPicks(const std::byte* in, std::uint64_t n, float* out);

// The index-th of a sequence of numbers in [0, 1), each of which is uniform if `draw` is.
inline float chanceAt(std::uint32_t draw, std::uint32_t index) {
  constexpr std::uint32_t kGoldenStep = 0x9e3779b9U;
  return static_cast<float>(static_cast<std::int32_t>((draw + index * kGoldenStep) >> 8)) *
         0x1p-24F;
}

}  // namespace papilio::engine::tile
