// The bytes behind the machines' names: contributions and results by (seq, schema, chunk), and
// copies of what this rank contributed.
#pragma once

#include <compare>
#include <cstdint>
#include <map>
#include <memory_resource>
#include <optional>
#include <utility>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "engine/memory/block_pool.hpp"
#include "fault/term.hpp"

namespace papilio::engine {

struct ChunkKey {
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
  auto operator<=>(const ChunkKey&) const = default;
};

struct KeptContribution {
  Rank rank;
  fault::Term term;
  BlockRef block;
  std::optional<std::uint32_t> checksum{};  // to be looked at when it is summed
};

// A result, or this rank's contribution.
struct KeptChunk {
  BlockRef block;
  std::uint32_t checksum = 0;
  bool in_tensor = false;  // a result that went there as it was made
};

class RoundBuffers {
 public:
  using Contributions = std::pmr::vector<KeptContribution>;
  RoundBuffers() = default;
  explicit RoundBuffers(std::pmr::memory_resource* memory)
      : contributions_(memory), results_(memory), own_(memory) {}

  // Replaces an earlier contribution of the same rank.
  void keep(const ChunkKey& key, KeptContribution contribution);
  // Contributions of this rank that are here, not yet reduced.
  std::uint32_t keptOf(Rank rank) const;
  // Drops the one of them that is for the latest round, if that is later than `seq`.
  bool dropLater(Rank rank, Seq seq);
  // Removes and returns the chunk's contributions, sorted by rank.
  Contributions takeContributions(const ChunkKey& key);
  void keepResult(const ChunkKey& key, KeptChunk result) { results_[key] = std::move(result); }
  const KeptChunk* result(const ChunkKey& key) const;
  const std::pmr::map<ChunkKey, KeptChunk>& results() const { return results_; }
  void dropResult(const ChunkKey& key) {
    results_.erase(key);
    takeContributions(key);
  }
  // What this rank contributed to a chunk that is not settled. A result may go into the tensor
  // before its checksum is known, as long as this can bring back what was there.
  void keepOwn(Seq seq, ChunkIndex chunk, KeptChunk sent) { own_[{seq, chunk}] = std::move(sent); }
  const KeptChunk* own(Seq seq, ChunkIndex chunk) const;
  void dropOwn(Seq seq, ChunkIndex chunk) { own_.erase({seq, chunk}); }
  void dropOwn(Seq seq);
  void forget(Seq seq, SchemaHash schema);
  void clear();

 private:
  void uncount(const Contributions& contributions);

  std::pmr::map<ChunkKey, Contributions> contributions_;
  std::pmr::map<ChunkKey, KeptChunk> results_;
  std::pmr::map<std::pair<Seq, ChunkIndex>, KeptChunk> own_;
  std::map<Rank, std::uint32_t> kept_;
};

}  // namespace papilio::engine
