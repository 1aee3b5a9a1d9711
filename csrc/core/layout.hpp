// How a tensor of `numel` elements is cut: one shard per rank, each shard into chunks. A pure
// function of (numel, element size, codec, sequence number, members of the view and whether they
// share a host): nobody guesses who owns a chunk. Of a gather each rank owns its own piece, and a
// broadcast is all its root's.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>

#include "core/codec.hpp"
#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "core/link_plan.hpp"
#include "core/round_shape.hpp"

namespace papilio {

// Half-open range of elements.
struct ElementRange {
  std::uint64_t start = 0;
  std::uint64_t stop = 0;
  std::uint64_t size() const { return stop - start; }
  bool operator==(const ElementRange&) const = default;
};

// Part `index` of `total` elements that are cut after every `each`; those at the end are shorter,
// or empty.
inline ElementRange partOf(std::uint64_t total, std::uint64_t each, std::uint64_t index) {
  const std::uint64_t start = std::min(index * each, total);
  return {start, std::min(start + each, total)};
}

// Shards and chunks start on cache lines of the tensor.
inline constexpr std::uint64_t kAlignBytes = 64;
// Elements of a full shard, when so many members share a tensor.
std::uint64_t shardElements(std::uint64_t numel, std::size_t element_size, std::uint32_t members);

// Largest payload of one message in a group of n ranks, bytes (one message is one
// transport segment; smaller with more peers so that memory per peer stays bounded).
// `near`: as in Layout.
std::uint32_t maxChunkBytes(std::uint32_t n, bool near);
inline constexpr std::uint32_t kMaxChunkBytes = 256 * 1024;  // of any group

// Contributions that a rank may have unanswered at one reducer, over all rounds. A reducer that
// keeps so many open chunks of a rank gets no more from it. They are a window as well: whoever
// contributes to a chunk has the result of the one that lies so many before it in the shard. Few
// keep what is on its way in the processors' caches (docs/adr/0025).
inline constexpr std::uint32_t kCredits = 4;
// On the internet, the credits must also cover the round trip.
inline constexpr std::uint32_t kInternetCredits = 32;
constexpr std::uint32_t creditsFor(bool internet) { return internet ? kInternetCredits : kCredits; }

// The order in which ranks become a chunk's reducer: its owner, and then all others in ring order.
// Each chunk of a shard begins with a different successor, so that they share the owner's work.
class Succession {
 public:
  // `turn`: which of the n - 1 others comes first.
  Succession(Rank owner, std::uint32_t turn, std::uint32_t n) : owner_(owner), turn_(turn), n_(n) {}

  bool operator==(const Succession&) const = default;
  Rank owner() const { return owner_; }
  std::uint32_t size() const { return n_; }
  // The rank that reduces after `attempt` others were passed over; attempt < size().
  Rank at(std::uint32_t attempt) const {
    if (attempt == 0) return owner_;
    return Rank{(owner_.value + 1 + (turn_ + attempt - 1) % (n_ - 1)) % n_};
  }

 private:
  Rank owner_;
  std::uint32_t turn_;
  std::uint32_t n_;
};

class Layout {
 public:
  // Tensors whose payload is at most this many bytes are one chunk with one reducer, seq mod n.
  // Never the same twice running: a reducer is through first, and can send while the others catch
  // up.
  static constexpr std::uint64_t kSmallBytes = 64 * 1024;

  Layout() = default;
  // `absent`: slots of the n without a process in this view; they own nothing. Not all of them.
  // `near`: all members share memory. Then a message costs more than it gains by being on its way
  // early, and a shard has two chunks instead of four.
  Layout(std::uint64_t numel, std::size_t element_size, std::uint32_t n, Seq seq,
         const ContributorSet& absent = {}, Codec codec = Codec::raw, bool near = false);
  // As that kind of collective needs it. A `plan` sets shards and chunks, and must outlive the
  // layout.
  static Layout of(const RoundShape& shape, std::uint32_t n, Seq seq, const ContributorSet& absent,
                   bool near, const LinkPlan* plan = nullptr);

  std::uint32_t chunkCount() const { return chunk_count_; }
  // A broadcast begins anew for each rank that is lost while it gives; its chunks are numbered on.
  std::uint32_t chunkLimit() const { return sole_ && !small_ ? chunk_count_ * n_ : chunk_count_; }
  // Rank whose shard the chunk belongs to; it is the chunk's reducer while it is there.
  Rank owner(ChunkIndex chunk) const;
  Succession succession(ChunkIndex chunk) const;
  ElementRange range(ChunkIndex chunk) const;
  // Of the chunk in the tensor, and as it travels.
  std::uint64_t bytes(ChunkIndex chunk) const { return range(chunk).size() * element_size_; }
  std::uint64_t payload(ChunkIndex chunk) const {
    return payloadBytes(codec_, element_size_, range(chunk).size());
  }
  // Of all chunks together, but for what padding adds.
  std::uint64_t totalPayload() const { return payloadBytes(codec_, element_size_, numel_); }
  std::uint64_t numel() const { return numel_; }
  std::size_t elementSize() const { return element_size_; }
  const LinkPlan* shares() const { return shares_; }  // null if all shards are equal
  std::uint32_t groupSize() const { return n_; }
  // Chunks of the shard of `rank`: [first, first + count). Shards at the end may be shorter or
  // empty.
  struct Span {
    std::uint32_t first = 0;
    std::uint32_t count = 0;
  };
  Span shardChunks(Rank rank) const;

 private:
  Rank ownerOf(std::uint32_t part) const;
  void cut(std::uint64_t shard, std::uint64_t align, bool near);
  void follow(const LinkPlan& plan, Seq seq);
  std::uint32_t firstChunkAt(std::uint64_t position) const;
  Succession successionByShare(ChunkIndex chunk) const;

  std::uint64_t numel_ = 0;
  std::size_t element_size_ = 1;
  Codec codec_ = Codec::raw;
  std::uint32_t n_ = 1;
  ContributorSet absent_;
  bool all_present_ = true;
  Rank sole_owner_{};
  bool small_ = true;           // one chunk
  bool sole_ = true;            // all is one rank's
  std::optional<Rank> second_;  // the first successor of any owner
  const LinkPlan* shares_ = nullptr;
  std::uint64_t shard_elems_ = 0;
  std::uint64_t chunk_elems_ = 0;
  std::uint32_t chunks_per_shard_ = 0;
  std::uint32_t chunk_count_ = 0;
};

}  // namespace papilio
