// Bytes between the user's memory and the blocks that travel: with their checksum, and through the
// caches or past them. `whole` is the size of the tensor that they are a part of.
#pragma once

#include <cstdint>
#include <span>

#include "engine/group/context.hpp"
#include "engine/memory/staged_block.hpp"
#include "engine/memory/staged_copy.hpp"

namespace papilio::engine {

class Copier {
 public:
  explicit Copier(GroupContext& group);

  // Into a new block for others; an empty one without staging memory.
  KeptChunk stage(std::span<const std::byte> bytes, IntermediateChecksums* intermediates = nullptr);
  // A large one gets intermediate checksums.
  StagedBlock stageBlock(std::span<const std::byte> bytes);
  // Into one that is there; returns the checksum.
  std::uint32_t copyForOthers(std::byte* to, std::span<const std::byte> from) {
    return staged_.copy(to, from);
  }
  Store wayOfSums() const { return staged_.way(); }  // for others
  // The `whole` of a tensor that is read after the call: with those that fill the same caches.
  std::uint64_t withNeighbours(std::uint64_t bytes) const { return bytes * per_processor_; }

  // Into the user's memory, in one pass with the checksum of what that place has got.
  static std::uint32_t putAndSum(std::byte* to, std::span<const std::byte> from,
                                 std::uint64_t whole);
  // No byte goes in before it is checked. False: it came damaged.
  bool putIntact(std::byte* to, std::span<const std::byte> from, std::uint64_t whole,
                 const DataHeader& header) const;
  // In one pass with the check, and what `to` had goes to `before`. False: it has damaged bytes.
  bool putAndSave(std::byte* to, std::span<const std::byte> from, std::byte* before,
                  std::uint32_t sum) const;

 private:
  GroupContext& group_;
  const std::size_t per_processor_;  // ranks
  StagedCopy staged_{per_processor_};
};

}  // namespace papilio::engine
