#include "fault/strict_rounds.hpp"

#include <algorithm>

namespace papilio::fault {

namespace {

constexpr std::size_t kFailuresKept = 64;
constexpr std::uint64_t kWindow = 1ULL << 16;  // rounds that nobody is ahead
constexpr int kTiePatience = 3;  // x patience: how long a tie among the votes stays open

}  // namespace

const char* usualCause(const RoundShape& mine, const RoundShape& theirs) {
  if (mine.codec != theirs.codec && mine.kind == theirs.kind && mine.numel == theirs.numel) {
    return "set the same codec on all ranks (Options.codec, PAPILIO_CODEC)";
  }
  const bool same_kind = mine.kind == theirs.kind;
  if (!same_kind && (mine.kind == OpKind::broadcast || theirs.kind == OpKind::broadcast)) {
    return "usually the broadcast is from a forward pass that only one side ran (DDP broadcasts "
           "the buffers of BatchNorm in each): validate on all ranks, or call model.module; or one "
           "side skipped a batch";
  }
  const bool reduces = mine.kind == OpKind::allreduce || theirs.kind == OpKind::allreduce;
  if (reduces && (!same_kind || mine.numel != theirs.numel)) {
    return "usually one side has fewer batches, and has ended its epoch while the other still "
           "trains: give all ranks as many, or train inside `with model.join():`. Else check that "
           "all build the same model";
  }
  if (same_kind && (mine.dtype != theirs.dtype || mine.fingerprint != theirs.fingerprint)) {
    return "check that all ranks build the same model, in the same dtype";
  }
  return "all ranks have to make the same calls in the same order";
}

StrictRound* StrictRounds::begun(Seq seq) const {
  const auto it = rounds_.find(seq);
  return it == rounds_.end() ? nullptr : it->second.round.get();
}

void StrictRounds::skip(Seq seq) {
  passed_ = std::max(passed_, seq);
  std::erase_if(rounds_, [&](const auto& entry) {
    return entry.first <= passed_ && entry.second.round == nullptr;
  });
}

void StrictRounds::enter(Time now, Seq seq, StrictSpec spec, Time deadline, RoundError error) {
  Entry& entry = rounds_[seq];
  const RoundShape shape = spec.shape;
  const SchemaHash schema = schemaOf(shape);
  entry.round = std::make_unique<StrictRound>(members_, seq, schema, std::move(spec), deadline);
  ++running_;
  skip(seq);
  if (error) {
    entry.round->fail(std::move(error), out_);
    return settle(seq);
  }
  entry.votes.add(members_.me(), schema, shape);
  entry.round->start(out_);
  for (const auto& [rank, other] : entry.enters) {
    if (members_.gone(rank)) {  // it was not, when it entered
      refuse(seq, rank);
    } else if (schemaOf(other.shape) == schema) {
      entry.round->onPeerEntered(rank, other.members, out_);
    }
  }
  for (const auto& [rank, failure] : entry.failures) failedBy(now, rank, failure, entry);
  compare(now, entry);
  settle(seq);
}

// Ends what is over: whoever asks for it later hears how.
void StrictRounds::settle(Seq seq) {
  StrictRound* round = begun(seq);
  if (round == nullptr || !round->ended()) return;
  if (round->failure()) failures_.emplace(seq, *round->failure());
  if (failures_.size() > kFailuresKept) failures_.erase(failures_.begin());
  for (auto& effect : out_) {
    auto* finish = std::get_if<effect::Finish>(&effect);
    if (finish == nullptr || finish->seq != seq) continue;
    finish->report.view = config_.view;
    ++(finish->error                                 ? counters_.rounds_failed
       : finish->report.outcome == Outcome::complete ? counters_.rounds_complete
                                                     : counters_.rounds_degraded);
  }
  rounds_.erase(seq);
  --running_;
}

void StrictRounds::fail(Seq seq, RoundError error) {
  if (StrictRound* round = begun(seq)) round->fail(std::move(error), out_);
  settle(seq);
}

void StrictRounds::failAll(const RoundError& error) {
  each([&](Seq seq, StrictRound&) { fail(seq, error); });
}

// It is out of the group here and does not know it, or comes when all is over: nobody waits for it,
// and it must wait for nobody.
void StrictRounds::refuse(Seq seq, Rank to) {
  ContributorSet culprit;
  culprit.insert(to);
  const Reason why = members_.gone(to) ? members_.goneReason(to) : Reason::slow;
  out_.push_back(
      effect::SendControl{to, msg::StrictFailed{seq, culprit, static_cast<std::uint8_t>(why)}});
}

void StrictRounds::hear(Time now, Rank from, const msg::Enter& enter) {
  if (const auto failed = failures_.find(enter.seq); failed != failures_.end()) {
    return out_.push_back(effect::SendControl{from, failed->second});
  }
  if (members_.gone(from)) return refuse(enter.seq, from);
  StrictRound* running = begun(enter.seq);
  if (running == nullptr && enter.seq <= passed_) {
    // This rank has called something else there, and the chair will find out (roster/verdict.hpp);
    // or it is over, which takes all that have not gone.
    ++counters_.dropped_stale;
    return;
  }
  if (enter.seq.value > passed_.value + kWindow) {
    ++counters_.dropped_unexpected;
    return;
  }
  Entry& entry = rounds_[enter.seq];
  const SchemaHash schema = schemaOf(enter.shape);
  entry.votes.add(from, schema, enter.shape);
  if (running == nullptr) {
    entry.enters[from] = enter;
    return;
  }
  if (schema == running->schema()) running->onPeerEntered(from, enter.members, out_);
  compare(now, entry);
  settle(enter.seq);
}

void StrictRounds::hear(Time now, Rank from, const msg::StrictFailed& failure) {
  if (begun(failure.seq) != nullptr) {
    failedBy(now, from, failure, rounds_.at(failure.seq));
    return settle(failure.seq);
  }
  if (failure.seq <= passed_ || failure.seq.value > passed_.value + kWindow) return;
  rounds_[failure.seq].failures.emplace(from, failure);
}

// Told to be the odd one out before all shapes were seen: what is known names both sides.
void StrictRounds::failedBy(Time now, Rank from, const msg::StrictFailed& failure, Entry& entry) {
  const bool accused = failure.culprits.contains(members_.me()) &&
                       failure.reason == static_cast<std::uint8_t>(Reason::schema);
  if (accused) compare(now, entry, true);
  entry.round->peerFailedIt(from, failure, out_);
}

void StrictRounds::onGone(Rank rank, Reason reason) {
  each([&](Seq seq, StrictRound& round) {
    round.onPeerGone(rank, reason, out_);
    settle(seq);
  });
}

// Data.

Admission StrictRounds::judge(Rank from, const DataHeader& header) {
  const StrictRound* round = begun(header.seq);
  if (round == nullptr || round->schema() != header.schema) {
    ++counters_.dropped_stale;
    return Admission::drop;
  }
  if (!round->wantsBlock(from, header.attempt, header.chunk.value)) {
    ++counters_.dropped_duplicate;
    return Admission::drop;
  }
  return Admission::place;
}

void StrictRounds::onAccepted(Rank from, const DataHeader& header, bool intact) {
  StrictRound* round = begun(header.seq);
  if (round == nullptr) return;
  if (intact) {
    round->onBlockPlaced(from, header.attempt, header.chunk.value, out_);
    return settle(header.seq);
  }
  ++counters_.dropped_corrupt;
  RoundError error{ErrorKind::peer_failed, {}, Reason::corrupt, {}, {}, {}};
  error.ranks.insert(from);
  error.text = "data of rank " + std::to_string(from.value) + " arrived damaged";
  fail(header.seq, std::move(error));
}

void StrictRounds::onBlocksPosted(Rank to, Seq seq, std::uint16_t phase) {
  if (StrictRound* round = begun(seq)) round->onBlocksPosted(to, phase, out_);
  settle(seq);
}

// Who calls something else.

// A tie among those who came first says nothing while others may still vote.
bool StrictRounds::undecided(const SchemaVotes::Decision& decision, const Entry& entry,
                             Time now) const {
  if (decision.winner) return false;
  const auto absent = members_.present() - decision.losers;
  return !absent.empty() && now < entry.contested_since + kTiePatience * config_.options.patience;
}

void StrictRounds::compare(Time now, Entry& entry, bool decide_now) {
  StrictRound& round = *entry.round;
  if (round.ended() || !entry.votes.contested()) return;
  if (entry.contested_since == kNever) {
    entry.contested_since = now;
    entry.vote_until = now + config_.options.patience;
  }
  const bool due = decide_now || now >= entry.vote_until;
  const auto decision = entry.votes.decide(members_.present(), due);
  if (!decision || (!decide_now && undecided(*decision, entry, now))) return;
  const SchemaHash my_schema = round.schema();
  RoundError error;
  error.reason = Reason::schema;
  const RoundShape& mine = round.spec().shape;
  error.mine = describe(mine);
  const bool wins = decision->winner == my_schema;
  error.kind = wins ? ErrorKind::peer_failed : ErrorKind::schema_mismatch;
  const ContributorSet others = entry.votes.voters() - entry.votes.votersOf(my_schema);
  error.ranks = wins ? decision->losers : others & members_.present();
  // Also of those that have left since: what they called is the cause.
  std::optional<SchemaHash> other;
  others.forEach([&](Rank rank) { other = other ? other : entry.votes.of(rank); });
  const RoundShape& theirs = *entry.votes.shapeOf(*other);
  error.theirs = describe(theirs);
  error.text = "the ranks are at different places of the program: this rank called " + error.mine +
               ", rank " + listed(entry.votes.votersOf(*other)) + " called " + error.theirs + "; " +
               usualCause(mine, theirs);
  // Who is outvoted, or accused and can not tell, accuses nobody: those it would name are right,
  // and one that has not seen the votes yet would believe it.
  const bool told = decide_now && !entry.votes.decide(members_.present(), false);
  if (!wins && (decision->winner || told)) {
    round.failByItself(std::move(error), out_);
  } else {
    round.fail(std::move(error), out_);
  }
}

void StrictRounds::tick(Time now) {
  each([&](Seq seq, StrictRound& round) {
    Entry& entry = rounds_.at(seq);
    if (now >= entry.vote_until) {
      compare(now, entry);
      // Still a tie, and some have not voted: they get longer than a mere straggler would.
      const Time last = entry.contested_since + kTiePatience * config_.options.patience;
      entry.vote_until = now < last ? last : kNever;
    }
    if (now >= round.deadline()) {
      RoundError error;
      error.kind = ErrorKind::deadline_exceeded;
      error.ranks = owing(now, seq);
      error.reason = Reason::unreachable;
      error.text = "timed out waiting for the ranks named";
      round.fail(std::move(error), out_);
    }
    settle(seq);
  });
}

Time StrictRounds::nextDeadline() const {
  Time next = kNever;
  for (const auto& [seq, entry] : rounds_) {
    if (entry.round) next = std::min({next, entry.round->deadline(), entry.vote_until});
  }
  return next;
}

}  // namespace papilio::fault
