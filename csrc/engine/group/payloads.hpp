// The bytes of a group's rounds: what has come is verified and kept, reduced, and put into the
// tensor.
#pragma once

#include <span>

#include "engine/group/host_chunks.hpp"
#include "engine/group/strict_blocks.hpp"
#include "engine/validation/norms.hpp"

namespace papilio::engine {

class Payloads {
 public:
  Payloads(GroupContext& group, Calls& calls, Copier& copier);

  HostChunks& chunks() { return chunks_; }
  StrictBlocks& strict() { return strict_; }
  RoundBuffers& buffers() { return buffers_; }

  // For one more contribution of that rank. False: it is as if it had been lost on the way.
  bool makeRoom(Rank from, Seq seq);
  // Does with a payload what the machine has said. False: it came damaged.
  bool admit(fault::Admission how, Rank from, const DataHeader& header,
             std::span<const std::byte> payload);
  void reduce(const fault::effect::Reduce& what);
  // A kept result, in the memory of this process; an empty block: there is none.
  KeptChunk fetchResult(const ChunkKey& key);
  // It is gone. Whoever is the last to let go of its memory pays for freeing it: in this round,
  // which is a slow one anyway.
  void fetchResultsOf(Rank owner);
  // That call ends: nothing that is kept lies in its tensor any more.
  void letGoOf(const Call& call);

  void compareNorms(Seq seq, DType dtype, std::uint64_t numel,
                    std::span<const Norms::Sample> samples);
  const Norms& norms() const { return norms_; }
  void addStats(StatsMap& stats) const;

 private:
  bool keepContribution(Rank from, const DataHeader& header, std::span<const std::byte> bytes);
  void keepResult(const DataHeader& header, std::span<const std::byte> bytes, Call* applied_to);
  void addInputs(const fault::effect::Reduce& what, const Call* call, Reduction& job);
  void conclude(Reduction& job);
  void reopen(Reduction& job, const ContributorSet& damaged);
  void compareNorms(const Reduction& job);

  GroupContext& group_;
  Calls& calls_;
  RoundBuffers buffers_{&group_.memory};
  HostChunks chunks_;
  StrictBlocks strict_;
  Norms norms_{group_.config.size};
  std::uint64_t nonfinite_dropped_ = 0;
  std::uint64_t flooded_ = 0;  // contributions beyond what credits allow
};

}  // namespace papilio::engine
