// What the engine tells the protocol of one group, and asks of it. Pure: events in, time as an
// argument, effects out. Drain takeEffects() after every call; call tick() at nextDeadline().
//
//   judge()/onAccepted()  one data message: first its header, then, once its bytes are verified and
//                       in place, the confirmation; onDamaged() if a contribution is verified later
//   control(), peer*()  one control message, or what the engine knows of a member's process
//   enter*(), cancel()  the local rank
//
// Single-threaded. Ranks are group ranks; the caller has checked that `from` is who it says.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "core/control_message.hpp"
#include "core/recycler.hpp"
#include "core/wire.hpp"
#include "fault/effects.hpp"
#include "fault/host_share.hpp"
#include "fault/members.hpp"
#include "fault/options.hpp"
#include "fault/protocol/machine.hpp"
#include "fault/strict_round.hpp"
#include "fault/tally.hpp"
#include "fault/term.hpp"
#include "fault/validation/digest_check.hpp"

namespace papilio::fault {

struct MachineConfig {
  GroupId group;
  ViewNumber view{1};
  Rank me;
  std::uint32_t size = 1;
  GroupOptions options;
  ContributorSet absent;  // slots without a process in this view, and why
  Reason absent_because = Reason::dead;
  // So many averages at the beginning of the group may take a rank much longer, the first times
  // that it comes to one of their kind (first_steps.hpp).
  std::uint32_t first_rounds = 0;
  ContributorSet returned{};  // see outvoted()
};

// What to do with the payload of a data message.
enum class Admission : std::uint8_t {
  drop,   // nothing
  take,   // verify, keep as the result of that chunk, then onAccepted()
  keep,   // verify, keep as contribution, then onAccepted(); or verify when it is reduced:
          // onDamaged()
  apply,  // verify, copy into the user's tensor, keep as the result, then onAccepted()
  place,  // verify, copy to where the strict collective wants it, then onAccepted()
};

// The index under which the payload of a contribution is kept.
inline ChunkIndex slotOf(const DataHeader& header) {
  return (header.flags & kToRelay) != 0 ? protocol::relaySlot(header.chunk) : header.chunk;
}

// Monotonic counters; why messages were dropped and how rounds ended.
struct MachineCounters {
  std::uint64_t rounds_complete = 0, rounds_degraded = 0, rounds_local = 0, rounds_failed = 0;
  std::uint64_t dropped_stale = 0, dropped_duplicate = 0;
  std::uint64_t dropped_malformed = 0, dropped_corrupt = 0, dropped_unexpected = 0;
  std::uint64_t left_behind = 0;   // ranks without which the others went on because they were slow
  std::uint64_t stalls = 0;        // waits without progress for a patience
  std::uint64_t from_outside = 0;  // messages of evicted ranks …
  std::uint64_t of_wrong_model = 0;  // … for their model
  std::uint64_t of_banned = 0;       // of ranks whose data does not count here
  std::uint64_t bans = 0;            // for their model, or by the user
  std::uint64_t passed_on = 0;       // results that this rank gave instead of its data
  std::uint64_t as_successor = 0;    // chunks that it reduced as a successor
  std::uint64_t kept_bytes = 0;      // that it keeps its own value of, after an error
  std::uint64_t equivocations = 0;   // shards of which another rank got other results than this one
};

class Machine {
 public:
  explicit Machine(const MachineConfig& config);
  Machine(const Machine&) = delete;  // its parts refer to each other

  // Before all else. `places`: who shares a host, by rank, equal numbers; empty: unknown.
  void begin(Time now, const std::vector<std::uint32_t>& places);
  // Who is left behind can take the state of another rank, at the end of a step.
  void onAttached();
  // The same, but this rank waits at least `limit` for a member that responds.
  void onBusyLimit(Time now, Duration limit);
  // The others wait for this rank during the next `length`, whatever their busy limit, as long as
  // it responds. It replaces an earlier excuse. Validators ignore that of a miner.
  void onExcuse(Time now, Duration length);
  // The collectives from `from` on follow this plan.
  void onPlan(Time now, Seq from, const LinkPlan& plan);
  // Whether the job can do without a rank that never comes back.
  void onExpendable(bool yes) { core_.setExpendable(yes); }

  // The local rank.
  // `host`: what the tensor is made of, if the ranks of this host have combined theirs.
  void enterAllreduce(Time now, Seq seq, const RoundShape& shape, Duration timeout, HostShare host);
  void enterStrict(Time now, Seq seq, StrictSpec spec, Duration timeout);
  // All have come to that round and are through with it, without a message. `posted`: by rank.
  void onFastPathDone(Time now, Seq seq, const RoundShape& shape,
                      const std::vector<Posted>& posted);
  // Ends a round of this rank early; unknown or ended rounds are left alone.
  void cancel(Time now, Seq seq, ErrorKind kind, const std::string& text);
  void cancelAll(Time now, ErrorKind kind, const std::string& text);
  void ban(Time now, Rank rank, std::optional<Duration> term, const std::string& why);
  void unban(Time now, Rank rank);
  // Evicts a rank at once. Unless it is a miner, all members must have agreed on that.
  void expel(Time now, Rank rank);

  // Data messages.
  Admission judge(Time now, Rank from, const DataHeader& header);
  void onAccepted(Time now, Rank from, const DataHeader& header, bool intact);
  // Reports of the engine about effects it performed.
  void onReduced(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                 const ContributorSet& actual);
  // Data of these, accepted as intact, proved to be damaged when it was to be reduced.
  void onDamaged(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                 const ContributorSet& from);
  void onBlocksPosted(Time now, Rank to, Seq seq, std::uint16_t phase);

  // Control messages and process liveness.
  void control(Time now, Rank from, const ControlBody& body);
  void onPeerUp(Time now, Rank rank, Incarnation incarnation);
  void onPeerGone(Time now, Rank rank, Reason reason, const std::string& evidence);
  // This process did not run for `gap`: whatever looks late now may be this rank's own doing.
  void onPaused(Time now, Duration gap);
  // A member's progress thread answered a ping.
  void onHeard(Time now, Rank from) { core_.onAnswered(now, from); }
  // The ranks for which this one waits to agree on the next view (view_change.hpp).
  void onViewChange(Time now, const ContributorSet& awaited) { core_.onViewChange(now, awaited); }

  void tick(Time now);
  Time nextDeadline() const;
  Effects takeEffects();
  // Effects that were performed: their memory serves the next ones.
  void reuse(Effects&& performed);

  std::uint16_t resultDigestFor(Seq seq) const { return digest_check_.says(seq); }
  bool whole() const;  // every slot has a member whose data counts, and they are enough
  const Members& members() const { return members_; }
  const MachineCounters& counters() const { return counters_; }
  ViewNumber view() const { return config_.view; }
  // Returns the contributors, weight and reducer for the header of an outgoing RESULT.
  DataHeader resultHeader(Seq seq, SchemaHash schema, ChunkIndex chunk) const;
  // Shape, weight and whose data it is, for the header of an outgoing CONTRIB. With kListens it has
  // no payload.
  DataHeader contributionHeader(Seq seq, ChunkIndex chunk) const;
  // Is the local contribution to this chunk still wanted by `to`?
  bool wantsSend(Rank to, Seq seq, ChunkIndex chunk) const;
  // The receiver of a wanted contribution. Without one, wait for the next SendContribution.
  std::optional<Rank> nextHop(Seq seq, ChunkIndex chunk) const {
    return core_.mine(seq)->nextHop(chunk);
  }
  double paceTo(Rank to, Seq seq) const;  // see LinkPlan::pace()
  // A rank that is gone here remains a live member until the coordinator has decided.
  bool awaitsEviction(Rank rank) const {
    return !core_.out() && members_.gone(rank) && core_.liveMembers().in().contains(rank);
  }
  const protocol::Relays& relays() const { return core_.liveMembers().relays(); }
  // Does the local tensor still hold this rank's input of the chunk? (Nothing was written to it.)
  bool holdsInput(Seq seq, ChunkIndex chunk) const;
  // Of an average: would onReduced() lead to effect::ApplyOwn now, before the call ends?
  bool takesResult(Seq seq, ChunkIndex chunk) const {
    return core_.open(seq) && holdsInput(seq, chunk);
  }
  const RoundShape* shapeOf(Seq seq, SchemaHash schema) const;
  std::uint64_t keptBytes() const { return core_.keptBytes(); }
  std::size_t roundsKept() const { return core_.rounds() + strict_.size(); }

 private:
  struct Local {
    RoundShape shape;
    Layout layout;
    HostShare host;
    Time entered{};
    bool compared = false;  // who came how late
    std::uint64_t digest =
        0;  // of what came from the reducer that is watched (fault/validation/digest_check.hpp)
    std::uint32_t watched = 0;
  };
  struct Given {
    ContributorSet share;
    double weight = 1;
    Time came{};
    ContributorSet nonfinite{};  // left out of the sum of its host
  };
  using Place = std::tuple<Seq, SchemaHash, ChunkIndex>;

  bool wellFormed(const DataHeader& header) const;
  bool overreaches(Rank from, const DataHeader& header) const;
  static protocol::Contribution contributionOf(Rank from, const DataHeader& header);
  static protocol::Result resultOf(const DataHeader& header);
  const ReportChunk* rangeOf(const Local& local, ChunkIndex chunk) const;
  SchemaHash schemaOf(Seq seq) const;
  void countStrangers(Rank from);
  void compareDigest(Rank from, Seq seq, std::uint16_t digest);
  void compareArrivals(Seq seq, const std::pmr::map<Rank, Given>& given);
  void noteArrivals(const ContributorSet& ranks, std::span<const Time> came);

  void onCall(Time now, Seq seq, Duration timeout);
  void fail(Seq seq, const RoundError& error);
  void failWithoutHolders();
  RoundError quorumError() const;  // none while there are enough
  void goOnWithout(Rank rank, Reason reason, const std::string& why);
  void expireBans(Time now);
  void syncMutes();

  // machine_strict.cpp
  StrictRound* runningStrict(Seq seq);
  StrictRound* openStrict(Seq seq);
  void hear(Rank from, const msg::Enter& enter);
  Admission judgeBlock(Rank from, const DataHeader& header);
  void onBlock(Rank from, const DataHeader& header, bool intact);
  void sweepStrict();

  // machine_effects.cpp
  void finish(effect::Finish end);
  void reportLiveMembers();
  void notify(EventKind kind, Rank rank, Reason reason, Seq seq, std::string detail);
  void translate(const protocol::effect::SendContribution& e);
  void translate(const protocol::effect::SendResult& e);
  void translate(const protocol::effect::Reduce& e);
  void translate(const protocol::effect::Apply& e);
  void translate(const protocol::effect::Release& e);
  void translate(const protocol::effect::Forget& e);
  void translate(const protocol::effect::SendControl& e);
  void translate(const protocol::effect::Finish& e);
  void translate(const protocol::effect::Waits& e);
  void translate(const protocol::effect::Lost& e);
  void onLeftBehind(Reason reason);
  void remember(Seq seq, const Local& local);

  // machine_report.cpp
  std::vector<ReportChunk> localOf(const Local& local, ChunkIndex chunk) const;
  Report reportOf(Seq seq, const Local& local, bool failed);
  void blame(Report& report, const ContributorSet& missing, const ContributorSet& dropped) const;

  Recycler memory_;  // of rounds
  MachineConfig config_;
  Members members_;
  MachineCounters counters_;
  Effects effects_;
  Effects spare_effects_;                  // empty, but allocated
  std::vector<ReportChunk> spare_chunks_;  // the same, for a report
  std::pmr::map<Seq, StrictRound> strict_{&memory_};
  std::pmr::map<Seq, Time> ceilings_{&memory_};  // of all calls that this rank is in
  protocol::Machine core_;
  bool attached_ = false;
  std::pmr::map<Seq, Local> locals_{&memory_};
  std::pmr::map<Place, std::pmr::map<Rank, Given>> given_{&memory_};
  std::map<Rank, std::string> evidence_;
  std::uint32_t lag_samples_ = 0;
  DigestCheck digest_check_;
  // Digests that differ from this rank's, from peers that are ahead of it.
  std::map<Rank, std::pair<Seq, std::uint16_t>> early_digests_;
  ContributorSet equivocated_;  // reducers of whom that was said
  Seq newest_;                  // that the local rank has entered
  Time now_{};
  Time paused_at_{};
};

}  // namespace papilio::fault
