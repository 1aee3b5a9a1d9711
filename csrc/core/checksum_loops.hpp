// The loops that take bytes into the lanes of a checksum (core/checksum.hpp) and copy them on the
// way, for each kind of processor. All give the same bits.
#pragma once

#include <cstddef>

#include "core/checksum.hpp"
#include "core/processor.hpp"

namespace papilio::detail {

struct Pass {
  const std::byte* from = nullptr;
  std::size_t size = 0;
  std::byte* to = nullptr;      // of a copy
  std::byte* before = nullptr;  // where to save what `to` had
  Store how = Store::through;   // of `before` if there is one, else of `to`

  Pass after(std::size_t bytes) const {
    const auto moved = [&](std::byte* place) { return place != nullptr ? place + bytes : place; };
    return {from + bytes, size - bytes, moved(to), moved(before), how};
  }
};

// Absorbs the first `bytes` of a pass, which are whole steps of one block, into that block's lanes.
void takeSteps(AesWidth width, const Pass& pass, std::size_t bytes, std::byte* lanes);

// Absorbs groups of blocks side by side, one for each set. `lanes` is in the order of the blocks.
// Returns the number of bytes, which is 0 if this processor has no such loop.
std::size_t takeBlocks(AesWidth width, const Pass& pass,
                       const std::array<std::byte*, RunningChecksum::kSets>& lanes);

// Absorbs whole steps of one block at `data`, and meanwhile copies as many bytes of `copy`, whose
// destination begins on a cache line. Returns that number, or 0 if this processor has no such loop.
std::size_t takeBeside(AesWidth width, const std::byte* data, const Pass& copy, std::size_t bytes,
                       std::byte* lanes);

// Stores past the caches are not in order with others, but for this.
void finishStores();

}  // namespace papilio::detail
