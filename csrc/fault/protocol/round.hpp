// One collective, chunk by chunk: what this rank sends and receives, and what it reduces for
// others.
//
// 1. Each chunk has an order of ranks, and the first live one is its reducer.
// 2. Each participating rank sends one message to the reducer, and accepts the result only from
//    that reducer. All ranks send data to a sum. In a gather or a broadcast, only the reducer has
//    data, and the others send empty requests.
// 3. The reducer computes the result when it has all messages. A rank that already has a result
//    sends that instead of its data, and the reducer adopts it.
// 4. When a reducer is evicted, the ranks send their messages again, to its successor.
//
// A chunk therefore has one result. Suppose that a reducer has computed one and was evicted, and
// that its successor computes another. All live ranks have sent their message to the successor. A
// rank that had accepted the first result would have sent it, and the others no longer accept it,
// because their reducer has changed.
//
// If the chunks of a broadcast come from several ranks in the end, all ranks see that, and begin
// another pass over the tensor with new chunks. The results of a broadcast must therefore not
// overwrite a rank's own data before it is over.
//
// In a hierarchical round, messages between a rank and a chunk's first reducer pass through a relay
// (round_relay.cpp). Successors are always reached directly, so the argument above is unaffected.
//
// A miner reduces no chunk, and its copy of a result is not believed (round_miners.cpp). It is
// evicted before another result replaces the one that it says it has.
//
// A host backend may have summed the data of several ranks before (`share`). Such a rank sends no
// data to another rank of its share, unless that rank asks for it.
#pragma once

#include <cstdint>
#include <map>
#include <memory_resource>
#include <optional>
#include <vector>

#include "core/layout.hpp"
#include "fault/protocol/effects.hpp"
#include "fault/protocol/inbox.hpp"
#include "fault/protocol/live_members.hpp"

namespace papilio::fault::protocol {

// The slots of a group: how many, which have no process, and whether all share a host.
struct Ground {
  std::uint32_t size = 1;
  ContributorSet absent{};
  bool near = false;
  bool hierarchical = false;
  const LinkPlans* plans = nullptr;  // of a group on the internet

  const LinkPlan* planAt(Seq seq) const { return plans != nullptr ? plans->at(seq) : nullptr; }
};

class Round {
 public:
  using Shares = std::vector<ContributorSet>;  // by chunk; if empty, all data is this rank's own

  Round(const LiveMembers& members, const Ground& ground, Seq seq, const RoundShape& shape,
        SchemaHash schema = {},
        std::pmr::memory_resource* memory = std::pmr::get_default_resource());

  const RoundShape& shape() const { return shape_; }
  SchemaHash schema() const { return schema_; }
  const Layout& layout() const { return layout_; }
  bool entered() const { return entered_; }
  bool has(ChunkIndex chunk) const { return chunk.value < pass_ + layout_.chunkCount(); }
  // For this rank: it has what it takes, and has given what it gives.
  bool over() const { return entered_ && left_ == 0; }
  bool hopeless() const { return hopeless_ && !over(); }  // nobody has anything to give

  // The miners that have a result which this rank cannot confirm. The round waits for their
  // eviction.
  ContributorSet diverged() const;

  void enter(Shares shares, Effects& out);
  bool conclude(Effects& out);  // once it is over(). False: it goes on after all
  // Call it when live members were removed, or when a rank has quit this round.
  void shrink(Effects& out);
  void quit(Rank rank, Effects& out);
  // This rank ends it without the results that are missing.
  void quitHere(Effects& out);

  // If the payload is needed, the caller keeps it, and also applies a result, before the next call.
  bool wants(Rank from, const Contribution& contribution) const;
  void hear(Rank from, const Contribution& contribution, Effects& out);
  bool wants(Rank from, const Result& result) const;
  void take(const Result& result, Effects& out);
  void onReduced(ChunkIndex chunk, const Made& made, Effects& out);
  // Without the data of these, which they will send again.
  void reopen(ChunkIndex chunk, const ContributorSet& damaged);
  // What this rank has sent to `to` arrived damaged.
  void again(Rank to, ChunkIndex chunk, Effects& out);
  // The relay or the reducer needs this rank's own contribution instead of a partial sum.
  void bypass(ChunkIndex index, Effects& out);
  // No results are made while it is set.
  void suspend(bool on, Effects& out);

  // Whether this rank has sent its message to `reducer`, and still waits for the result.
  bool waitsAt(Rank reducer, ChunkIndex chunk) const {
    const Chunk& one = chunks_[chunk.value];
    return entered_ && !gave_up_ && !one.here && one.reducer == reducer;
  }
  // Returns the receiver of this rank's contribution, or nothing while its partial sum is
  // incomplete.
  std::optional<Rank> nextHop(ChunkIndex index) const;
  // The partial sum that this rank sends instead of its own data, or nullptr.
  const Made* partialSum(ChunkIndex index) const;
  bool answered(ChunkIndex chunk) const { return chunks_[chunk.value].here; }
  // Of this rank, as of now.
  Contribution contribution(ChunkIndex chunk) const;
  const Made& made(ChunkIndex chunk) const { return chunks_[chunk.value].made; }
  const Made* applied(ChunkIndex chunk) const;  // what the tensor has there; nullptr: no result
  std::uint64_t keptBytes() const;
  // These return the ranks whose contributions are missing for the first chunk that cannot be
  // reduced here, and the ranks whose results are missing.
  ContributorSet lacksContributions(bool directly = false) const;  // a relay stands for its host
  ContributorSet lacksResults(bool directly = false) const;        // but for what others hand on

 private:
  enum class State : std::uint8_t { open, reducing, kept };
  struct Chunk {
    State state = State::open;
    bool here = false;       // the result has arrived
    bool released = false;   // … everywhere, and nobody keeps it
    bool asked = false;      // the receiver has asked for data that this rank withheld
    bool bypassed = false;   // this rank does not use its relay
    bool forwarded = false;  // local ranks may refer to this rank's copy of the result
    Rank reducer;            // the rank to which this one has addressed its message
    Rank via;                // the relay, which may be this rank; otherwise the reducer
    Inbox inbox;
    ContributorSet served;   // who is sent the result …
    ContributorSet has;      // … and who said that it has it
    ContributorSet refused;  // the relays whose partial sums this reducer does not accept
    Made made;
  };
  // A chunk that this rank relays, until its result arrives.
  struct Partial {
    State state = State::open;
    Inbox inbox;
    Made made;
  };
  // Who has quit has no data to give alone, but can sum that of others.
  Rank reducerOf(ChunkIndex chunk) const {
    if (sums()) return members_.first(layout_.succession(chunk), members_.miners());
    const bool rooted = shape_.kind == OpKind::gather;  // see onlyGives()
    return members_.first(layout_.succession(chunk), rooted ? quit_ : quit_ | members_.miners());
  }
  bool sums() const { return papilio::sums(shape_.kind); }
  bool takes(Rank rank) const { return shape_.kind != OpKind::gather || rank.value == shape_.root; }
  bool speaks(Rank rank, ChunkIndex chunk) const {
    return takes(rank) || layout_.owner(chunk) == rank;
  }
  ContributorSet speakers(ChunkIndex chunk) const;
  ContributorSet missing(ChunkIndex index) const;
  void beginPass(Effects& out);
  void say(ChunkIndex index, Effects& out);
  bool askForWithheld(ChunkIndex index, Inbox& inbox, const ContributorSet& covered, Effects& out);
  void close(ChunkIndex index, Effects& out);
  void keep(ChunkIndex index, const Made& made, Effects& out);
  void serve(ChunkIndex index, const ContributorSet& ranks, Effects& out);
  void markReceived(Chunk& chunk);
  void release(ChunkIndex index, Effects& out);

  // round_miners.cpp
  bool onlyGives(Rank rank) const;
  bool gives(Rank rank, ChunkIndex index) const;
  bool accepts(Rank from, const Contribution& contribution) const;
  ContributorSet sourceOf(ChunkIndex index) const;
  void summonMiners(Effects& out) const;
  void hearClaim(Rank from, ChunkIndex index, const Made& made, Effects& out);
  bool claimed(ChunkIndex index) const;

  // round_relay.cpp
  Rank routeOf(Rank sender, ChunkIndex index) const;
  Rank route(ChunkIndex index) const;
  bool relaying(ChunkIndex index) const;
  ContributorSet localPeers() const;
  void collect(Rank from, const Contribution& contribution, Effects& out);
  void closePartial(ChunkIndex index, Effects& out);
  void onPartial(ChunkIndex index, const Made& made, Effects& out);
  void dropPartial(ChunkIndex index, Effects& out);
  void requestBypass(ChunkIndex index, const ContributorSet& ranks, Effects& out);
  bool refuseBanned(ChunkIndex index, Effects& out);

  template <class Fn>
  void each(Fn fn, std::uint32_t from = 0) const {
    for (ChunkIndex chunk{from}; has(chunk); ++chunk.value) fn(chunk);
  }

  const LiveMembers& members_;
  Seq seq_;
  RoundShape shape_;
  SchemaHash schema_;
  Layout layout_;
  std::pmr::vector<Chunk> chunks_;
  std::pmr::map<ChunkIndex, Partial> partials_;
  // The contributors of the results that miners say they have.
  std::map<ChunkIndex, std::map<Rank, ContributorSet>> claims_;
  bool hierarchical_;
  std::uint32_t credits_;
  Shares shares_;
  ContributorSet quit_;
  std::uint32_t left_ = 0;  // the results that this rank waits for
  std::uint32_t pass_ = 0;  // the first chunk of this rank's pass; others may be in the next
  bool entered_ = false;
  bool gave_up_ = false;
  bool suspended_ = false;
  bool hopeless_ = false;
};

}  // namespace papilio::fault::protocol
