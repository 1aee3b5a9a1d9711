// The sum of float32 that most gradients take, in one loop with the checksums of its inputs and of
// its result: the processor works on these while it waits for memory. Taking turns slice by slice
// (checked_sum.cpp), it does one after the other.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "core/checksum.hpp"
#include "engine/kernels.hpp"

namespace papilio::engine {

struct RowInput {
  const std::byte* data;
  RunningChecksum* seen;  // nullptr: it needs no check
};

// What that loop has of this processor: none without AVX2.
AesWidth widestRows();

// Where a sum goes.
struct SumPlaces {
  std::byte* out = nullptr;
  std::byte* near = nullptr;    // it goes there too, and to `out` past the caches
  std::byte* before = nullptr;  // gets what cached() had

  std::byte* cached() const { return near != nullptr ? near : out; }  // may be one of the inputs
};

// factor * the sum of the inputs in their order, the bits of reduceWeighted(), and `result` has
// seen it. `bytes`: whole steps of a checksum. `before` is written past the caches; what is so
// written begins on a line. Returns whether a NaN or an infinity is in the sum.
bool sumCheckedRows(AesWidth width, std::span<const RowInput> inputs, std::uint64_t bytes,
                    Factor factor, RunningChecksum& result, const SumPlaces& to);

}  // namespace papilio::engine
