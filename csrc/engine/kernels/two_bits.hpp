// One block of the codec int2: each element is a sign and one of the block's two levels.
//
// The levels are two bfloat16 magnitudes, the low one first. A byte holds four codes, the first in
// the lowest bits. Bit 0 of a code is the sign, and bit 1 selects the high level. If the low level
// has its sign bit set, code 1 is a NaN, and the encoder gives code 0 to all other low elements.
//
// The encoder cuts the magnitudes to bfloat16, and takes NaN and infinity for zeros. Each element
// gets the nearer level, or the low one of two that are equally near. The levels are chosen so:
//
// - A block with at most two different magnitudes has those as its levels. A decoded block is
//   therefore encoded without loss.
// - Otherwise, the magnitudes are split at 1/2, 1/4, 1/8 and 1/16 of the largest, and the levels
//   are the means of both parts. The first split with the least squared error wins. A split at the
//   mean would send so little of an outlier that its residual would grow without bound.
// - The low level is at most the mean of any aligned group of eight, so that a tensor of small
//   values keeps its own scale in a block that it shares with large ones.
// - The low level is zero if an element is zero, so that frozen parameters do not drift.
//
// Means and errors are computed in integers, which can be added in any order. Their unit is 2^-21
// of the largest magnitude's power of two, and all quotients are rounded down.
#pragma once

#include <cstddef>
#include <cstdint>

namespace papilio::engine::tile {

// `n` is between 1 and kCodecBlock. `levels` has 4 bytes, and `codes` has (n + 3) / 4.
void toInt2(const float* in, std::uint64_t n, std::byte* levels, std::byte* codes);
void fromInt2(const std::byte* levels, const std::byte* codes, std::uint64_t n, float* out);

}  // namespace papilio::engine::tile
