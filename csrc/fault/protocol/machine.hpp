// The collectives of one group: all members get the same, whoever fails. Rules and reasons are in
// docs/protocol.md. Pure: events in, time as an argument, effects out; tick() at nextDeadline().
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <memory_resource>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "fault/first_steps.hpp"
#include "fault/protocol/effects.hpp"
#include "fault/protocol/eviction.hpp"
#include "fault/protocol/round.hpp"

namespace papilio::fault::protocol {

struct Settings {
  GroupId group;
  ViewNumber view{1};
  Rank me;
  Ground ground;
  Duration patience = 5s;
  // Who is left behind takes the state of another one, and comes back. Then nobody is waited for
  // longer than a patience; otherwise all that have a connection are.
  bool returns = false;
  bool expendable = false;         // … but for a stopped process, where the job can do without it
  std::uint32_t first_rounds = 0;  // fault/first_steps.hpp: there nobody is late
  std::vector<std::uint32_t> hosts{};  // by rank, equal numbers on one host; empty: unknown
  Duration busy_limit{};      // this rank waits at least so long for a member that responds
  ContributorSet returned{};  // see outvoted()
  ContributorSet miners{};    // they only contribute
};

class Machine {
 public:
  static constexpr std::uint64_t kFar = 1 << 16;  // no rank is ahead by so many rounds

  explicit Machine(Settings settings,
                   std::pmr::memory_resource* memory = std::pmr::get_default_resource());

  void begin(Time now, const std::vector<std::uint32_t>& hosts);  // before all else

  // The local rank.
  void enter(Time now, Seq seq, const RoundShape& shape, Round::Shares shares = {});
  // All have done that one together, in another way, and none of them had an earlier one open.
  void pass(Time now, Seq seq, const RoundShape& shape);
  void quit(Time now, Seq seq, RoundError why);
  void mute(const ContributorSet& ranks) { members_.mute(ranks); }
  void letReturn() { settings_.returns = true; }  // Settings
  void setBusyLimit(Duration limit) { settings_.busy_limit = limit; }
  void excuseUntil(Time end) { excused_until_ = end; }  // this rank is not late before then
  void setPatience(Duration patience) { settings_.patience = patience; }
  void setExpendable(bool yes) { settings_.expendable = yes; }
  // The coordinator must know where else this rank waits for others.
  void enterStrict(Seq seq, const RoundShape& shape) {
    newest_ = std::max(newest_, seq);
    strict_.emplace(seq, shape);
  }
  void leaveStrict(Seq seq) { strict_.erase(seq); }
  void onViewChange(Time now, const ContributorSet& awaited);
  // Evicts without a poll. It does nothing on a miner.
  void expel(Time now, const ContributorSet& ranks, Reason why);

  // Data messages. If wants() is true, the engine verifies the payload and keeps it, and also
  // copies a result into the tensor. It calls hear() or take() in any case.
  bool wants(Rank from, const Contribution& contribution) const;
  void hear(Time now, Rank from, const Contribution& contribution);
  bool wants(Rank from, const Result& result) const;
  void take(Time now, Rank from, const Result& result);
  void onDamaged(Rank from, Seq seq, ChunkIndex chunk, const RoundShape& shape);
  void onReduced(Time now, Seq seq, ChunkIndex chunk, const Made& made);
  // It was not reduced: data of these was damaged after all.
  void reopen(Seq seq, ChunkIndex chunk, const ContributorSet& damaged);
  // For what is about to be sent.
  Contribution contribution(Seq seq, ChunkIndex chunk) const;
  Result result(Seq seq, ChunkIndex chunk) const;

  // Control messages and processes.
  void control(Time now, Rank from, const ControlBody& body);
  // Its process has ended, or it has left; all that it had said to this rank has been heard.
  void onGone(Time now, Rank rank, Reason why);
  // The same, but the rank's last messages may be lost.
  void onEnded(Time now, Rank rank);
  void onLost(Time now, Rank rank);       // no way leads there, and it may live
  void onPaused(Time now, Duration gap);  // this process did not run
  void onAnswered(Time now, Rank rank) { peers_[rank.value].heard = now; }  // it lives

  void tick(Time now);
  Time nextDeadline() const;
  Effects takeEffects();
  void reuse(Effects&& performed);  // their memory serves the next ones

  const LiveMembers& liveMembers() const { return members_; }
  // nullptr: not entered, or forgotten.
  const Round* mine(Seq seq) const {
    const auto it = entered_.find(seq);
    return it == entered_.end() ? nullptr : it->second;
  }
  // One that anybody has spoken of; nullptr: none.
  const Round* find(Seq seq, const RoundShape& shape) const;
  // Is that still to be sent? Nobody needs what is forgotten.
  bool knows(Seq seq) const { return mine(seq) != nullptr; }
  bool open(Seq seq) const { return open_.contains(seq); }  // entered, and not over here
  bool near(Rank rank) const {                              // on this host
    const auto& hosts = settings_.hosts;
    return !hosts.empty() && hosts[rank.value] == hosts[settings_.me.value];
  }
  // With what its calls fail then; of that shape, if it was in one when it heard.
  RoundError whyOut(const RoundShape* shape = nullptr) const;
  bool ranksReturn() const { return settings_.returns; }
  bool out() const { return !members_.in().contains(members_.me()); }
  effect::Waits waitsFor(Seq seq) const;  // in a round that this rank is in
  ContributorSet silent(Time now) const;  // no sign of life for longer than usual
  std::size_t rounds() const { return rounds_.size(); }
  std::uint64_t keptBytes() const;

 private:
  enum class Reach : std::uint8_t {
    well,
    told,   // that this rank waits, and has not asked since
    lost,   // no connection
    ended,  // on another host; it is a member until the coordinator has polled all
  };
  struct Peer {
    Seq open{1};   // the oldest round that its messages report as unfinished
    Time came{};   // its newest data …
    Time heard{};  // … and its newest message of any kind
    Reach reach = Reach::well;
    std::uint32_t damaged = 0;  // messages from it, one after the other
    Duration awaited{};  // for so long the oldest open round has waited for it, and few others
    ContributorSet unknown{};  // evicted ranks that may live, until it confirms their eviction
    ContributorSet reported_lost{};  // in its replies to this coordinator
    Time reported_since{};
    Time recovers_until{};  // see Poll::recovering
    bool lost() const { return reach >= Reach::lost; }
  };
  using Key = std::pair<Seq, SchemaHash>;
  static constexpr std::uint32_t kDamaged = 32;  // after so many nothing will come through

  Round& roundOf(Seq seq, const RoundShape& shape);
  Round* changing(Seq seq) { return const_cast<Round*>(mine(seq)); }
  Seq oldestOpen() const;
  void settle(Time now);
  void onProgress(Time now);
  void finish(Seq seq, RoundError error);
  void forget();
  void remove(Time now, const Out& news);
  void fail(const Out& news);
  void suspend(bool on);

  // miners.cpp
  void expelDiverged(Time now);
  void controlFromMiner(Time now, Rank from, const ControlBody& body);
  void missValidators(Time now);
  RoundError withoutValidators() const;

  void on(Time now, Rank from, const Want& again);
  void on(Time now, Rank from, const Quit& quit);
  void on(Time, Rank, const auto&) {}
  void on(Time now, Rank from, const Ask& ask);
  void on(Time now, Rank from, const Status& status);
  void on(Time now, Rank from, const Out& news);
  Status status(Time now, Seq about) const;
  bool needsCoordinator() const;
  void appeal(Time now);
  void sayWaits(Time now);
  void look(Time now);
  ContributorSet slow(Time now) const;
  Duration plannedTime(Seq seq) const;
  bool served(Time now, Rank than) const;
  void coordinate(Time now, const ContributorSet& told);
  Poll pollAt(Time now, const ContributorSet& of) const;
  Ask owed(Time now) const;
  void ask(Time now);
  void judgeItself(Time now);
  ContributorSet trackLosses(Time now, const Poll& poll);
  void decide(Time now);
  void evict(Time now, const Out& decision, const Poll& poll);
  Duration step() const { return settings_.patience / 5; }
  // The time for which a rank may fail to reply. After the step before the first poll, this leaves
  // a twentieth of `patience` to tell all ranks and to finish the round.
  Duration silence() const { return settings_.patience * 3 / 4; }
  void toOthers(const ControlBody& body);
  void tellOut(Rank to, Rank rank);
  void to(Rank rank, const ControlBody& body) {
    effects_.emplace_back(std::in_place_type<effect::SendControl>, rank, body);
  }

  Settings settings_;
  LiveMembers members_;
  std::vector<Peer> peers_;
  std::pmr::memory_resource* memory_;  // of rounds
  std::pmr::map<Key, Round> rounds_{memory_};
  std::pmr::map<Seq, Round*> entered_{memory_};     // by this rank, and not forgotten
  std::pmr::set<Seq> open_{memory_};                // those of them that are not over here
  std::map<Seq, ContributorSet> quitters_;          // of rounds that may still come
  std::pmr::map<Seq, RoundShape> strict_{memory_};  // that this rank is in
  bool in_view_change_ = false;
  Time excused_until_{};
  ContributorSet late_voters_;  // the view change waits only for these miners,
  Time votes_due_ = kNever;     // and evicts them at this time
  FirstSteps first_steps_;
  std::pmr::set<Seq> starting_{memory_};  // of those that are open
  Seq newest_;
  Seq all_open_{1};    // somebody is not through with this round; all are with those before it
  Time moved_{};       // something came for a round of this rank, or one began
  bool said_ = false;  // … long ago, and people know
  Time appeal_at_{};
  Time ask_at_ = kNever;             // this rank presides, and asks again
  Seq about_;                        // … about that round
  std::vector<Time> answered_;       // … when each answered last …
  std::map<Rank, Status> statuses_;  // … what, since all have answered one question …
  ContributorSet fresh_;             // … who has, this time …
  ContributorSet taken_;             // … and who has said that it follows a lower coordinator
  Ask asked_;                        // the coordinator's last poll
  Rank coordinator_;                 // who asked last …
  Time coordinator_until_{};         // … and for how long nobody else is listened to
  Time unsure_until_{};              // this rank may be evicted without knowing it
  Time alone_since_ = kNever;
  std::optional<Out> why_out_;
  Seq looked_in_;       // for whom that round waits is looked at now and then …
  Time looked_at_{};    // … the last time here …
  Time looks_since_{};  // … and the first time there
  Effects effects_;
  Effects spare_effects_;  // empty, but allocated
};

}  // namespace papilio::fault::protocol
