// Blocks of a strict collective that several ranks get: staged for the first of them, and sent to
// the others as they are.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include "engine/memory/staged_block.hpp"

namespace papilio::engine {

class SharedBlocks {
 public:
  // These bytes as they were staged in that phase; nullptr: they are not here, or not any more.
  const StagedBlock* find(std::uint16_t phase, std::span<const std::byte> bytes) const {
    for (const Entry& entry : entries_) {
      const bool same = entry.data == bytes.data() && entry.chunk.block.size() == bytes.size();
      if (same && entry.phase == phase) return &entry.chunk;
    }
    return nullptr;
  }
  void keep(std::uint16_t phase, const std::byte* data, StagedBlock chunk) {
    Entry entry{phase, data, std::move(chunk)};
    if (entries_.size() < kMost) return entries_.push_back(std::move(entry));
    entries_[next_] = std::move(entry);
    next_ = (next_ + 1) % kMost;
  }

 private:
  struct Entry {
    std::uint16_t phase;
    const std::byte* data;
    StagedBlock chunk;
  };
  // As many as one rank may get before it is the next one's turn (Transport::window), and some
  // more: who is slow has them staged again.
  static constexpr std::size_t kMost = 20;

  std::vector<Entry> entries_;
  std::size_t next_ = 0;  // the oldest, once there are as many
};

}  // namespace papilio::engine
