// Sums contributions and checks them in one pass through memory: of each slice the checksum is
// taken, it is added to the others, and the checksum of the result is taken, while it is in the
// first-level cache. Plain sums of float32 need no slices (checked_rows.hpp).
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "core/checksum.hpp"
#include "core/round_shape.hpp"
#include "engine/kernels/checked_rows.hpp"
#include "engine/kernels/codec.hpp"

namespace papilio::engine {

// An input whose bytes nobody has looked at yet.
struct Unchecked {
  std::size_t input = 0;       // its place among the inputs
  std::uint32_t expected = 0;  // the checksum that its sender has sent
  RunningChecksum seen{};
  bool intact = false;  // known after the sum
};

// What reduceCoded() makes of raw inputs, the same bits; returns its checksum. Of no use if one of
// `unchecked` is not intact afterwards.
std::uint32_t reduceChecked(DType dtype, std::span<const CodedInput> inputs, std::uint64_t numel,
                            Factor factor, std::span<Unchecked> unchecked, SumPlaces to, bool* bad,
                            AesWidth width = widestRows());

// The same for reduceStrict() with the dtype and operation of `shape`; all weights are 1.
std::uint32_t reduceStrictChecked(const RoundShape& shape, std::span<const CodedInput> inputs,
                                  std::uint64_t numel, std::span<Unchecked> unchecked,
                                  const SumPlaces& to);

}  // namespace papilio::engine
