// The strict collectives of one group: those in which nobody can be stood in for. All that take
// part have to call the same, and end it in its result or in an error that names the culprit.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>

#include "core/wire.hpp"
#include "fault/machine.hpp"
#include "fault/schema_votes.hpp"
#include "fault/strict_round.hpp"

namespace papilio::fault {

// What is usually behind two different calls at the same place, and what to do.
const char* usualCause(const RoundShape& mine, const RoundShape& theirs);

class StrictRounds {
 public:
  // All of it outlives this.
  StrictRounds(const MachineConfig& config, const Members& members, MachineCounters& counters,
               Effects& out)
      : config_(config), members_(members), counters_(counters), out_(out) {}

  // The local rank. With an `error` it is over at once, and the others hear of it.
  void enter(Time now, Seq seq, StrictSpec spec, Time deadline, RoundError error = {});
  bool has(Seq seq) const { return begun(seq) != nullptr; }
  const RoundShape* shapeOf(Seq seq) const {
    return has(seq) ? &begun(seq)->spec().shape : nullptr;
  }
  bool empty() const { return running_ == 0; }
  std::size_t size() const { return rounds_.size(); }
  // Ends one of this rank; the others hear of it.
  void fail(Seq seq, RoundError error);
  void failAll(const RoundError& error);
  // This rank is out: `why` says so for a shape.
  template <class Why>
  void leave(Why why) {
    each([&](Seq seq, StrictRound& round) {
      round.failByItself(why(round.spec().shape), out_);
      settle(seq);
    });
  }
  // Who is to blame that it takes so long: not those that wait for a silent one themselves.
  ContributorSet owing(Time now, Seq seq) const {
    const ContributorSet silent = members_.silent(now);
    return silent.empty() ? begun(seq)->owing() : silent;
  }
  // It called something else there, or comes to no round before that one any more.
  void skip(Seq seq);

  Admission judge(Rank from, const DataHeader& header);
  void onAccepted(Rank from, const DataHeader& header, bool intact);
  void onBlocksPosted(Rank to, Seq seq, std::uint16_t phase);
  void hear(Time now, Rank from, const msg::Enter& enter);
  void hear(Time now, Rank from, const msg::StrictFailed& failure);
  void onGone(Rank rank, Reason reason);
  void tick(Time now);
  Time nextDeadline() const;

 private:
  struct Entry {
    std::unique_ptr<StrictRound> round;  // null: only others have come so far
    SchemaVotes votes;
    std::map<Rank, msg::Enter> enters;  // before this rank
    std::map<Rank, msg::StrictFailed> failures;
    Time contested_since = kNever;
    Time vote_until = kNever;  // when the vote is decided by those who showed up
  };
  SchemaHash schemaOf(const RoundShape& shape) const {
    return papilio::schemaOf(shape, config_.group, config_.view);
  }
  StrictRound* begun(Seq seq) const;
  template <class Fn>
  void each(Fn fn) {  // of those that this rank is in; `fn` may end them
    for (auto it = rounds_.begin(); it != rounds_.end();) {
      const Seq seq = it->first;
      StrictRound* round = it->second.round.get();
      ++it;
      if (round != nullptr) fn(seq, *round);
    }
  }
  void settle(Seq seq);
  void refuse(Seq seq, Rank to);
  void failedBy(Time now, Rank from, const msg::StrictFailed& failure, Entry& entry);
  void compare(Time now, Entry& entry, bool decide_now = false);
  bool undecided(const SchemaVotes::Decision& decision, const Entry& entry, Time now) const;

  const MachineConfig& config_;
  const Members& members_;
  MachineCounters& counters_;
  Effects& out_;
  std::map<Seq, Entry> rounds_;
  std::size_t running_ = 0;
  Seq passed_;                                 // the newest that this rank has come to
  std::map<Seq, msg::StrictFailed> failures_;  // for members that enter after the end
};

}  // namespace papilio::fault
