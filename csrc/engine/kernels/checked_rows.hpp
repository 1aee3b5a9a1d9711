// The sum of float32 that most gradients take, in one loop with the checksums of its inputs and of
// its result: the processor works on these while it waits for memory. Taking turns slice by slice
// (checked_sum.cpp), it does one after the other.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "core/checksum.hpp"
#include "engine/kernels/kernels.hpp"

namespace papilio::engine {

struct RowInput {
  const std::byte* data;
  RunningChecksum* seen;  // nullptr: it needs no check
};

// What that loop has of this processor: none without AVX2.
AesWidth widestRows();

// Where a sum goes.
struct SumPlaces {
  struct Extra {
    std::byte* at = nullptr;  // nullptr: not wanted
    Store how = Store::through;
    bool past() const { return at != nullptr && how == Store::past; }
  };
  std::byte* out = nullptr;  // through the caches; may be one of the inputs
  Extra copy{};              // gets the sum too
  Extra before{};            // gets what `out` had
};

// factor * the sum of the inputs in their order, the bits of reduceWeighted(), and `result` has
// seen it. `bytes`: whole steps of a checksum. What is written past the caches begins on a line.
// `inputs` may be changed. Returns whether a NaN or an infinity is in the sum.
bool sumCheckedRows(AesWidth width, std::span<RowInput> inputs, std::uint64_t bytes, Factor factor,
                    RunningChecksum& result, const SumPlaces& to);

}  // namespace papilio::engine
