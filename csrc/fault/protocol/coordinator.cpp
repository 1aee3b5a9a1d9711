// The coordinator's polls, and the other ranks' appeals and replies to it.
#include <algorithm>

#include "fault/mutant.hpp"
#include "fault/protocol/machine.hpp"

namespace papilio::fault::protocol {

namespace {
constexpr Duration kLongestOutage = 15s;  // after which a peer counts as disconnected
}  // namespace

Status Machine::status(Time now, Seq about) const {
  Status out;
  out.in = members_.in();
  out.entered = newest_;
  const bool held = open_.empty() && (in_view_change_ || (!strict_.empty() && newest_ < about));
  out.waited = held ? Duration{} : now - moved_;  // there it waits for others, too
  out.excused = now < excused_until_;
  if (!open_.empty()) {
    const Round& round = *mine(*open_.begin());
    out.stuck = *open_.begin();
    out.starts = starting_.contains(out.stuck);
    out.patient = out.waited < settings_.busy_limit;
    out.contributions = round.lacksContributions(true);
    out.results = round.lacksResults(true);
    out.slow = slow(now);
  }
  if (const Round* round = mine(about); round != nullptr || strict_.contains(about)) {
    out.about = about;
    out.shape = round != nullptr ? round->shape() : strict_.at(about);
  }
  for (std::uint32_t r = 0; r < members_.size(); ++r) {
    const Rank rank{r};
    if (rank == members_.me()) continue;
    if (members_.why(rank) == Reason::dead) out.ended.insert(rank);
    if (!members_.in().contains(rank)) continue;
    if (peers_[r].lost()) out.lost.insert(rank);
    if (peers_[r].reach == Reach::told) out.told.insert(rank);
    if (peers_[r].damaged > kDamaged) out.damaged.insert(rank);
    if (now - peers_[r].heard < silence()) out.hears.insert(rank);
    if (now - peers_[r].came >= kLinkPatience * settings_.patience) out.quiet.insert(rank);
  }
  return out;
}

// Prefers the ranks that are silent or have not contributed to those that are waiting themselves.
effect::Waits Machine::waitsFor(Seq seq) const {
  const ContributorSet owing = (asked_.owing & members_.in()) - only(settings_.me);
  if (asked_.about == seq && !owing.empty())
    return {seq, owing, asked_.silent, asked_.missing & owing};
  const Round* round = mine(seq);
  if (round == nullptr) return {seq, {}, false};
  const ContributorSet contributions = round->lacksContributions();
  effect::Waits out{seq, contributions.empty() ? round->lacksResults() : contributions, false};
  out.ranks.erase(settings_.me);
  ContributorSet silent;
  (round->lacksResults() | contributions).forEach([&](Rank rank) {
    if (rank != settings_.me && peers_[rank.value].heard <= moved_) silent.insert(rank);
  });
  return silent.empty() ? out : effect::Waits{seq, silent, true};
}

// Each is asked for one every second.
ContributorSet Machine::silent(Time now) const {
  ContributorSet out;
  (members_.in() - only(members_.me())).forEach([&](Rank rank) {
    if (now - peers_[rank.value].heard > 1500ms) out.insert(rank);
  });
  return out;
}

void Machine::sayWaits(Time now) {
  if (said_ || open_.empty() || now < moved_ + settings_.patience) return;
  said_ = true;
  const effect::Waits waits = waitsFor(*open_.begin());
  if (!waits.ranks.empty()) effects_.push_back(waits);
}

// Data that trickles is never missing for long, and may take for ever all the same.
void Machine::look(Time now) {
  const Duration passed = now - std::exchange(looked_at_, now);
  const Seq seq = *open_.begin();
  // The wait for a rank that may be busy says nothing about its link.
  const bool excused =
      settings_.busy_limit > Duration{} && asked_.about == seq && !asked_.missing.empty();
  if (std::exchange(looked_in_, seq) != seq || excused) {
    looks_since_ = now;
    for (Peer& peer : peers_) peer.awaited = {};
    return;
  }
  const Round& round = *mine(seq);
  ContributorSet lacks = round.lacksContributions();
  if (lacks.empty()) lacks = round.lacksResults(true);
  lacks.erase(settings_.me);
  if (2 * lacks.count() >= members_.in().count()) return;
  lacks.forEach([&](Rank rank) { peers_[rank.value].awaited += passed; });
  if (!slow(now).empty()) appeal_at_ = std::min(appeal_at_, now);
}

Duration Machine::plannedTime(Seq seq) const {
  const LinkPlan* plan = settings_.ground.planAt(seq);
  if (plan == nullptr) return {};
  const Round& round = *mine(seq);
  const double copies = round.shape().kind == OpKind::broadcast ? members_.in().count() : 1;
  return fromSeconds(plan->seconds_per_byte * copies *
                     static_cast<double>(round.layout().totalPayload()));
}

// A member on the internet is slow only if it stays far below its measured rate.
ContributorSet Machine::slow(Time now) const {
  ContributorSet out;
  if (open_.empty() || looked_in_ != *open_.begin()) return out;
  const Duration limit = settings_.patience + 3 * plannedTime(looked_in_);
  members_.in().forEach([&](Rank rank) {
    const Duration time = peers_[rank.value].awaited;
    if (time > limit && 2 * time > now - looks_since_) out.insert(rank);
  });
  return out;
}

void Machine::onViewChange(Time now, const ContributorSet& awaited) {
  const bool waits = !awaited.empty();
  late_voters_ = (awaited - members_.miners()).empty() ? awaited : ContributorSet{};
  const Time due = std::min(votes_due_, deadlineAfter(now, kLinkPatience * settings_.patience));
  votes_due_ = late_voters_.empty() ? kNever : due;
  if (std::exchange(in_view_change_, waits) != waits && open_.empty()) onProgress(now);
}

bool Machine::needsCoordinator() const {
  bool out =
      !open_.empty() || (in_view_change_ && !PAPILIO_MUTANT(a_view_change_calls_the_coordinator));
  if (out || PAPILIO_MUTANT(a_death_is_told_until_it_counts)) return out;
  const ContributorSet watched =
      members_.isMiner(members_.me()) ? members_.validators() : members_.in();
  watched.forEach([&](Rank rank) { out = out || peers_[rank.value].reach == Reach::ended; });
  return out;
}

void Machine::appeal(Time now) {
  Status mine = status(now, {});
  const Rank coordinator = lowest(members_.validators() - mine.told - mine.lost, members_.me());
  appeal_at_ = now + 3 * step() / 2;
  if (members_.isMiner(coordinator)) return missValidators(now);
  if (coordinator == members_.me()) return coordinate(now, mine.told);
  peers_[coordinator.value].reach = Reach::told;
  mine.told.insert(coordinator);
  to(coordinator, mine);
}

// By a lower rank, which asked a moment ago and lives.
bool Machine::served(Time now, Rank than) const {
  return now < coordinator_until_ && coordinator_ < than && !peers_[coordinator_.value].lost() &&
         !PAPILIO_MUTANT(one_coordinator_at_a_time);
}

void Machine::coordinate(Time now, const ContributorSet& told) {
  if (ask_at_ != kNever) return;
  answered_.assign(members_.size(), now);
  statuses_.clear();
  alone_since_ = kNever;
  (told & members_.in()).forEach([&](Rank rank) { answered_[rank.value] -= 3 * step() / 2; });
  ask(now);
}

// The newest ones of these, if they are in.
Poll Machine::pollAt(Time now, const ContributorSet& of) const {
  Poll out{members_, statuses_, {}, {}, settings_.patience, settings_.returns, settings_.hosts};
  out.returned = settings_.returned;
  const ContributorSet ranks = of & members_.in();
  std::erase_if(out.of, [&](const auto& one) { return !ranks.contains(one.first); });
  out.of.emplace(members_.me(), status(now, about_));
  members_.in().forEach([&](Rank rank) {
    const ContributorSet& unknown = peers_[rank.value].unknown;
    if (!unknown.empty()) out.unknown_to.emplace(rank, unknown);
    if (now < peers_[rank.value].recovers_until) out.recovering.insert(rank);
  });
  return out;
}

// For whom all wait.
Ask Machine::owed(Time now) const {
  Poll poll = pollAt(now, fresh_);
  members_.in().forEach([&](Rank rank) {
    const bool late = now - answered_[rank.value] >= 2 * step();
    if (late && !poll.of.contains(rank)) poll.silent.insert(rank);
  });
  return {stuckAt(poll), owing(poll), !poll.silent.empty(), missing(poll)};
}

void Machine::ask(Time now) {
  ask_at_ = now + step();
  const ContributorSet others = members_.in() - only(members_.me());
  if ((others - fresh_).empty()) statuses_.clear();
  fresh_ = taken_ = {};
  others.forEach([&](Rank rank) {  // or when one has had its time
    const Time over = answered_[rank.value] + silence();
    if (over > now) ask_at_ = std::min(ask_at_, over);
  });
  toOthers(Ask{about_, asked_.owing, asked_.silent, asked_.missing});
  decide(now);  // who is alone
}

void Machine::on(Time now, Rank from, const Ask& ask) {
  if (!peers_[from.value].lost()) peers_[from.value].reach = Reach::well;
  if (members_.isMiner(members_.me())) {  // it has no vote, so it may answer all
    alone_since_ = kNever;
  } else if (served(now, from)) {  // one at a time, the lowest first
    Status answer;
    answer.declines = true;
    return to(from, answer);
  }
  coordinator_ = from;
  coordinator_until_ = now + 2 * step();
  appeal_at_ = std::max(appeal_at_, coordinator_until_);
  if (from < members_.me()) ask_at_ = kNever;
  asked_ = ask;
  to(from, status(now, ask.about));
}

void Machine::on(Time now, Rank from, const Status& status) {
  if (!status.declines) peers_[from.value].unknown = peers_[from.value].unknown & status.in;
  if (status.told.contains(members_.me())) {  // unasked
    // It listened to somebody else when it was asked, who has ended since.
    if (ask_at_ != kNever && !fresh_.contains(from)) return to(from, Ask{about_, {}, false});
    if (!served(now, members_.me())) coordinate(now, status.told);
    return;
  }
  if (ask_at_ == kNever) return;
  const ContributorSet unknown = status.in - members_.in();
  unknown.forEach([&](Rank rank) { tellOut(from, rank); });
  // TCP doubles its pauses, so data may resume after as long again as the outage has lasted.
  const Duration outage = now - std::exchange(answered_[from.value], now);
  if (outage >= silence() && !PAPILIO_MUTANT(data_may_lag_after_an_outage)) {
    peers_[from.value].recovers_until = now + std::min(outage, kLongestOutage) + settings_.patience;
  }
  if (!status.declines) {
    statuses_[from] = status;
    fresh_.insert(from);
  } else if (!PAPILIO_MUTANT(followers_of_another_coordinator_live)) {
    taken_.insert(from);
  }
  decide(now);
}

// Behind a congested link, the replies to one poll never arrive together, while the polls keep all
// other ranks from coordinating. Older replies count only if they evict the coordinator itself.
void Machine::judgeItself(Time now) {
  const Poll newest = pollAt(now, members_.in());
  if (who(newest) != members_.in() || PAPILIO_MUTANT(the_coordinator_judges_itself)) return;
  const Out decision = judge(newest);
  if (decision.ranks.contains(members_.me())) evict(now, decision, newest);
}

// A rank gives up a peer whose host is silent. If the network heals before that peer does the same,
// only one end ever reports the loss. Returns the ranks whose reports have lasted.
ContributorSet Machine::trackLosses(Time now, const Poll& poll) {
  ContributorSet lasting;
  for (const auto& [rank, status] : poll.of) {
    Peer& peer = peers_[rank.value];
    if (std::exchange(peer.reported_lost, status.lost) != status.lost) peer.reported_since = now;
    if (now - peer.reported_since >= silence()) lasting.insert(rank);
  }
  return PAPILIO_MUTANT(one_end_of_a_lost_link_suffices) ? ContributorSet{} : lasting;
}

void Machine::decide(Time now) {
  Poll poll = pollAt(now, fresh_);
  poll.lasting_losses = trackLosses(now, poll);
  bool all = true;
  ContributorSet elsewhere;
  ContributorSet heard;  // by others: then it is this rank whose link is slow, or cut
  fresh_.forEach([&](Rank rank) { heard = heard | statuses_.at(rank).hears; });
  members_.in().forEach([&](Rank rank) {
    const Peer& peer = peers_[rank.value];
    const bool lives = heard.contains(rank) && !PAPILIO_MUTANT(whom_others_hear_lives);
    const Duration most = lives ? kLinkPatience * settings_.patience : silence();
    if (poll.of.contains(rank)) return;
    const auto stopped = [&] {
      return settings_.expendable && hasMate(poll, rank, who(poll) - members_.miners());
    };
    if (peer.reach == Reach::ended) {
      poll.silent.insert(rank);
      poll.ended.insert(rank);
    } else if (taken_.contains(rank)) {
      elsewhere.insert(rank);
    } else if (now - answered_[rank.value] >= most &&
               (settings_.returns || peer.lost() || stopped() || members_.isMiner(rank))) {
      poll.silent.insert(rank);
    } else {
      all = false;
    }
  });
  if (!all) return judgeItself(now);
  Out decision = unheard(poll);
  // While some ranks follow another coordinator, this one may only evict silent ranks, and needs a
  // majority.
  if (!elsewhere.empty() && (decision.why != Reason::unreachable || !poll.ended.empty() ||
                             !mayGoOnWithout(poll, decision.ranks | elsewhere))) {
    return;
  }
  const Seq stuck = stuckAt(poll);
  if (decision.ranks.empty() && stuck != about_) {
    about_ = stuck;
    if (stuck != Seq{}) return ask(now);
  }
  if (decision.ranks.empty()) decision = judge(poll);
  if (decision.ranks.empty()) {
    const bool waits = std::ranges::any_of(
        poll.of, [&](const auto& entry) { return entry.second.stuck != Seq{}; });
    if (!waits) ask_at_ = kNever;
    alone_since_ = kNever;
    return;
  }
  // A rank that has ended, or that replies, cannot continue in another partition.
  if (decision.why != Reason::unreachable || mayGoOnWithout(poll, decision.ranks)) {
    return evict(now, decision, poll);
  }
  alone_since_ = std::min(alone_since_, now);
  if (now < alone_since_ + 3 * settings_.patience) return;
  evict(now, {members_.validators() - decision.ranks, Reason::unreachable}, poll);
}

void Machine::evict(Time now, const Out& decision, const Poll& poll) {
  toOthers(decision);
  remove(now, decision);
  if (PAPILIO_MUTANT(the_dead_count_until_all_know)) return;
  // A reply that knows of no death may be older than a decision that its sender made with the dead
  // rank.
  for (const auto& [rank, status] : poll.of) {
    Peer& peer = peers_[rank.value];
    peer.unknown = peer.unknown | (poll.ended & decision.ranks & (status.in - status.lost));
  }
}

}  // namespace papilio::fault::protocol
