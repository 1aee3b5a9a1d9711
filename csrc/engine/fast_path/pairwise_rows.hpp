// The loop of the pairwise exchange (pairwise.hpp). It adds what the other rank has posted, and
// posts a later slice into the cache lines that it has just fetched. A line thus carries data each
// time it moves between the processors.
#pragma once

#include <cstddef>
#include <cstdint>

#include "core/checksum.hpp"

namespace papilio::engine {

struct Trade {
  std::byte* own;                   // float32; becomes (own + slot) * factor
  std::byte* saved;                 // gets what `own` had
  std::byte* slot;                  // has the other rank's slice, and gets `next`
  std::size_t bytes;                // of each; not zero, and at most one checksum block
  std::span<const std::byte> next;  // no more than that
  float factor;                     // 1 or 0.5
};
struct Traded {  // checksums
  std::uint32_t came = 0;
  std::uint32_t result = 0;
  std::uint32_t posted = 0;
};

// The bits of reduceWeighted(), but for which of two NaNs stays. `width`: widestRows() at most.
Traded trade(const Trade& job, AesWidth width);

}  // namespace papilio::engine
