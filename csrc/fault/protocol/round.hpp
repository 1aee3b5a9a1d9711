// One collective, part by part: what this rank gives and gets, and what it makes for the others.
//
//   1  A part has an order of ranks; the first one that is in makes it.
//   2  Who gives to a part or takes it says one word to its maker, and takes the answer of nobody
//      else. To a sum all give; of a gather or a broadcast the maker gives, and the others listen.
//   3  It is made when all have said their word. Who has a result already says that instead of its
//      data, and then that is the result.
//   4  When a maker goes out, what was said to it is said to the next one.
//
// So there is one result. Suppose that a maker has made one, and went out, and that its successor
// makes another. All that are in have said their word to the successor; who had taken the first
// result said so, and who had not takes it no more, since its word is elsewhere now.
//
// If the parts of a broadcast are of several ranks in the end, they are so for all, and all begin
// another pass over the tensor, with new parts. So its results must not overwrite a rank's own data
// before it is over.
//
// In a hierarchical round, messages between a rank and a chunk's first reducer pass through a relay
// (round_relay.cpp). Successors are always reached directly, so the argument above is unaffected.
//
// A miner makes no part, and its copy of a result is not believed (round_miners.cpp). It is evicted
// before another result replaces the one that it says it has.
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
  using Shares = std::vector<ContributorSet>;  // by part; none: all data is this rank's own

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

  // The miners that have a result which this rank cannot confirm. The round waits until they are
  // out.
  ContributorSet diverged() const;

  void enter(Shares shares, Effects& out);
  bool conclude(Effects& out);  // once it is over(). False: it goes on after all
  // Ranks have left the roster, or one has quit this round.
  void shrink(Effects& out);
  void quit(Rank rank, Effects& out);
  // This rank ends it without the results that are missing.
  void quitHere(Effects& out);

  // Is the payload needed? Then it is kept (an answer is applied, too) before the next call.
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

  // This rank's word is with `maker`, and is not answered.
  bool waitsAt(Rank reducer, ChunkIndex chunk) const {
    const Chunk& one = chunks_[chunk.value];
    return entered_ && !gave_up_ && !one.here && one.reducer == reducer;
  }
  // Where this rank's contribution goes. There is no answer while its partial sum is incomplete.
  std::optional<Rank> nextHop(ChunkIndex index) const;
  // The partial sum that this rank sends instead of its own data, or nullptr.
  const Made* partialSum(ChunkIndex index) const;
  bool answered(ChunkIndex chunk) const { return chunks_[chunk.value].here; }
  // Of this rank, as of now.
  Contribution contribution(ChunkIndex chunk) const;
  const Made& made(ChunkIndex chunk) const { return chunks_[chunk.value].made; }
  const Made* applied(ChunkIndex chunk) const;  // what the tensor has there; nullptr: no result
  std::uint64_t keptBytes() const;
  // Whose words are missing for the first part that can not be made here; whose results are.
  ContributorSet lacksContributions(bool directly = false) const;  // a relay stands for its host
  ContributorSet lacksResults(bool directly = false) const;        // but for what others hand on

 private:
  enum class State : std::uint8_t { open, reducing, kept };
  struct Chunk {
    State state = State::open;
    bool here = false;       // it was answered
    bool released = false;   // … everywhere, and nobody keeps it
    bool asked = false;      // the receiver has asked for data that this rank withheld
    bool bypassed = false;   // this rank does not use its relay
    bool forwarded = false;  // local ranks may refer to this rank's copy of the result
    Rank reducer;            // whom this rank has given its word
    Rank via;                // the relay, which may be this rank; otherwise the maker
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
  std::uint32_t left_ = 0;  // answers that this rank waits for
  std::uint32_t pass_ = 0;  // the first part of its present pass; others may be in the next one
  bool entered_ = false;
  bool gave_up_ = false;
  bool suspended_ = false;
  bool hopeless_ = false;
};

}  // namespace papilio::fault::protocol
