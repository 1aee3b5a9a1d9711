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

// The registers of that loop: there is none, AVX2, AVX-512 with VAES.
enum class RowWidth : std::uint8_t { none, half_lines, whole_lines };
RowWidth widestRows();  // of this processor

// out = factor * the sum of the inputs in their order, the bits of reduceWeighted(), and `result`
// has seen it. `out` is none of them. `bytes`: whole steps of a checksum. With `near` it goes there
// too, and to `out`, which begins on a line then, past the caches. Returns whether a NaN or an
// infinity is in it.
bool sumCheckedRows(RowWidth width, std::span<const RowInput> inputs, std::uint64_t bytes,
                    Factor factor, RunningChecksum& result, std::byte* out, std::byte* near);

}  // namespace papilio::engine
