// The chair, and those who need it.
#include <algorithm>

#include "fault/mutant.hpp"
#include "roster/machine.hpp"

namespace papilio::roster {

Status Machine::status(Time now, Seq about) const {
  Status out;
  out.in = roster_.in();
  out.entered = newest_;
  const bool strict = open_.empty() && strict_ != nullptr && !strict_->empty() && newest_ < about;
  out.waited = strict ? Duration{} : now - moved_;  // there it waits for others, too
  if (!open_.empty()) {
    const Round& round = *mine(*open_.begin());
    out.stuck = *open_.begin();
    out.starts = starting_.contains(out.stuck);
    out.words = round.lacksWords();
    out.results = round.lacksResults(true);
    out.slow = slow(now);
  }
  const Round* round = mine(about);
  const RoundShape* called = round != nullptr     ? &round->shape()
                             : strict_ != nullptr ? strict_->shapeOf(about)
                                                  : nullptr;
  if (called != nullptr) {
    out.about = about;
    out.shape = *called;
  }
  for (std::uint32_t r = 0; r < roster_.size(); ++r) {
    const Rank rank{r};
    if (rank == roster_.me()) continue;
    if (roster_.why(rank) == Reason::dead) out.ended.insert(rank);
    if (!roster_.in().contains(rank)) continue;
    if (peers_[r].lost) out.lost.insert(rank);
    if (peers_[r].damaged > kDamaged) out.damaged.insert(rank);
    if (now - peers_[r].heard < silence()) out.hears.insert(rank);
    if (now - peers_[r].came >= kLinkPatience * settings_.patience) out.quiet.insert(rank);
  }
  return out;
}

// Who is silent, or has not said its word, rather than those that wait themselves.
effect::Waits Machine::waitsFor(Seq seq) const {
  const ContributorSet owing = (asked_.owing & roster_.in()) - only(settings_.me);
  if (asked_.about == seq && !owing.empty())
    return {seq, owing, asked_.silent, asked_.missing & owing};
  const Round* round = mine(seq);
  if (round == nullptr) return {seq, {}, false};
  const ContributorSet words = round->lacksWords();
  effect::Waits out{seq, words.empty() ? round->lacksResults() : words, false};
  out.ranks.erase(settings_.me);
  ContributorSet silent;
  (round->lacksResults() | words).forEach([&](Rank rank) {
    if (rank != settings_.me && peers_[rank.value].heard <= moved_) silent.insert(rank);
  });
  return silent.empty() ? out : effect::Waits{seq, silent, true};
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
  if (std::exchange(looked_in_, seq) != seq) {
    looks_since_ = now;
    for (Peer& peer : peers_) peer.awaited = {};
    return;
  }
  const Round& round = *mine(seq);
  ContributorSet lacks = round.lacksWords();
  if (lacks.empty()) lacks = round.lacksResults(true);
  lacks.erase(settings_.me);
  if (2 * lacks.count() >= roster_.in().count()) return;
  lacks.forEach([&](Rank rank) { peers_[rank.value].awaited += passed; });
  if (!slow(now).empty()) appeal_at_ = std::min(appeal_at_, now);
}

ContributorSet Machine::slow(Time now) const {
  ContributorSet out;
  if (open_.empty() || looked_in_ != *open_.begin()) return out;
  roster_.in().forEach([&](Rank rank) {
    const Duration time = peers_[rank.value].awaited;
    if (time > settings_.patience && 2 * time > now - looks_since_) out.insert(rank);
  });
  return out;
}

void Machine::appeal(Time now) {
  Rank chair = roster_.me();
  ContributorSet deaf;
  roster_.in().forEach([&](Rank rank) {
    const Peer& peer = peers_[rank.value];
    if (peer.deaf) deaf.insert(rank);
    if (rank < chair && !peer.deaf && !peer.lost) chair = rank;
  });
  appeal_at_ = now + 3 * step() / 2;
  if (chair == roster_.me()) return preside(now, deaf);
  peers_[chair.value].deaf = true;
  to(chair, Appeal{deaf});
}

void Machine::on(Time now, Rank from, const Appeal& appeal) {
  // It listened to somebody else when it was asked, who has ended since.
  const bool missed = ask_at_ != kNever && !peers_[from.value].status;
  if (missed) return to(from, Ask{about_, {}, false});
  if (!served(now, roster_.me())) preside(now, appeal.deaf);
}

// By a lower rank, which asked a moment ago and lives.
bool Machine::served(Time now, Rank than) const {
  return now < chair_until_ && chair_ < than && !peers_[chair_.value].lost &&
         !PAPILIO_MUTANT(one_chair_at_a_time);
}

void Machine::preside(Time now, const ContributorSet& deaf) {
  if (ask_at_ != kNever) return;
  for (std::uint32_t r = 0; r < roster_.size(); ++r) {
    peers_[r].answers = deaf.contains(Rank{r}) ? now - 3 * step() / 2 : now;
    peers_[r].status.reset();
  }
  ask(now);
}

// For whom all wait, as the answers to the last question say.
Ask Machine::owed(Time now) const {
  Answers answers{roster_, {}, {}, {}, settings_.patience, settings_.returns, settings_.hosts};
  answers.of.emplace(roster_.me(), status(now, about_));
  roster_.in().forEach([&](Rank rank) {
    const Peer& peer = peers_[rank.value];
    if (rank == roster_.me()) return;
    if (peer.status) answers.of.emplace(rank, *peer.status);
    if (!peer.status && now - peer.answers >= 2 * step()) answers.silent.insert(rank);
  });
  return {stuckAt(answers), owing(answers), !answers.silent.empty(), missing(answers)};
}

void Machine::ask(Time now) {
  ask_at_ = now + step();
  for (Peer& peer : peers_) peer.status.reset();
  (roster_.in() - only(roster_.me())).forEach([&](Rank rank) {  // or when one has had its time
    const Time over = peers_[rank.value].answers + silence();
    if (over > now) ask_at_ = std::min(ask_at_, over);
  });
  toOthers(Ask{about_, asked_.owing, asked_.silent, asked_.missing});
  decide(now);  // who is alone
}

void Machine::on(Time now, Rank from, const Ask& ask) {
  peers_[from.value].deaf = false;
  if (served(now, from)) return;  // one at a time, the lowest first
  chair_ = from;
  chair_until_ = now + 2 * step();
  appeal_at_ = std::max(appeal_at_, chair_until_);
  if (from < roster_.me()) ask_at_ = kNever;
  asked_ = ask;
  to(from, status(now, ask.about));
}

void Machine::on(Time now, Rank from, const Status& status) {
  if (ask_at_ == kNever) return;
  const ContributorSet unknown = status.in - roster_.in();
  unknown.forEach([&](Rank rank) { tellOut(from, rank); });
  peers_[from.value].answers = now;
  peers_[from.value].status = status;
  decide(now);
}

void Machine::decide(Time now) {
  Answers answers{roster_, {}, {}, {}, settings_.patience, settings_.returns, settings_.hosts};
  answers.of.emplace(roster_.me(), status(now, about_));
  bool all = true;
  ContributorSet heard;  // by others: then it is this rank whose link is slow, or cut
  for (const Peer& peer : peers_) {
    if (peer.status) heard = heard | peer.status->hears;
  }
  roster_.in().forEach([&](Rank rank) {
    const Peer& peer = peers_[rank.value];
    const bool lives = heard.contains(rank) && !PAPILIO_MUTANT(whom_others_hear_lives);
    const Duration most = lives ? kLinkPatience * settings_.patience : silence();
    if (rank == roster_.me()) return;
    if (peer.status) {
      answers.of.emplace(rank, *peer.status);
    } else if (ended_.contains(rank)) {
      answers.silent.insert(rank);
      answers.ended.insert(rank);
    } else if (now - peer.answers >= most && (settings_.returns || peer.lost)) {
      answers.silent.insert(rank);
    } else {
      all = false;
    }
  });
  if (!all) return;
  Out verdict = unheard(answers);
  const Seq stuck = stuckAt(answers);
  if (verdict.ranks.empty() && stuck != about_) {
    about_ = stuck;
    if (stuck != Seq{}) return ask(now);
  }
  if (verdict.ranks.empty()) verdict = judge(answers);
  if (verdict.ranks.empty()) {
    const bool waits = std::ranges::any_of(
        answers.of, [&](const auto& entry) { return entry.second.stuck != Seq{}; });
    if (!waits) ask_at_ = kNever;
    return;
  }
  // Whoever has ended, or answers, can not go on elsewhere.
  if (verdict.why != Reason::unreachable || mayGoOnWithout(answers, verdict.ranks)) {
    toOthers(verdict);
    return remove(now, verdict);
  }
  alone_since_ = std::min(alone_since_, now);
  if (now < alone_since_ + 3 * settings_.patience) return;
  const Out apart{roster_.in() - verdict.ranks, Reason::unreachable, {}, {}};
  toOthers(apart);
  remove(now, apart);
}

}  // namespace papilio::roster
