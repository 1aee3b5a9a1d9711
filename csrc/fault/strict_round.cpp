#include "fault/strict_round.hpp"

#include <algorithm>
#include <utility>

#include "fault/mutant.hpp"
#include "fault/vote.hpp"

namespace papilio::fault {

void StrictRound::enter(StrictSpec spec, SchemaHash schema, RoundError error) {
  spec_ = std::move(spec);
  schema_ = schema;
  counted_on_ = members_.present();
  there_ = only(members_.me());
  awaited_ = counted_on_ - there_;
  if (error) return fail(std::move(error));
  for (const auto& exchanges : spec_.phases) {
    Phase& phase = phases_.emplace_back();
    phase.got.resize(members_.size());
    awaited_.forEach([&](Rank rank) {
      phase.got[rank.value].resize(exchanges[rank.value].recv_blocks);
      if (!phase.got[rank.value].empty()) phase.lacks.insert(rank);
    });
  }
  const auto missing = (spec_.needs_all ? members_.slots() : spec_.needed) - counted_on_;
  if (!missing.empty()) {
    if (shape().kind == OpKind::scatter) {
      return failWithout(missing,
                         "its part of the scatter would be lost; use the group that "
                         "papilio.live_group() returns, also as process_group of dcp.save()");
    }
    return failWithout(missing, "its data is needed; this collective can not finish without it");
  }
  awaited_.forEach([&](Rank to) {
    out_.emplace_back(effect::SendControl{to, msg::Enter{seq_, shape(), counted_on_}});
  });
  // A rank that was evicted for its model has been outvoted before.
  std::erase_if(enters_,
                [&](auto& one) { return members_.goneReason(one.first) == Reason::schema; });
  for (const auto& [from, theirs] : enters_) admit(from, theirs);
  look();
}

void StrictRound::hear(Rank from, const msg::Enter& enter) {
  if (!enters_.emplace(from, enter).second || !runs()) return;
  admit(from, enter);
  look();
}

void StrictRound::hear(Rank from, const msg::Quit& quit) {
  quits_.emplace(from, quit);
  look();
}

// Members hear of a death one after the other. A sum over one set and a sum over another are two
// values, and shards laid over them do not fit: who misses a rank that a peer counts on fails the
// collective because of it, and that peer, which may not know why yet, hears it from that failure.
void StrictRound::admit(Rank from, const msg::Enter& enter) {
  if (members_.gone(from)) out_.emplace_back(refusal(members_, seq_, from));
  if (!awaited_.contains(from) || enter.shape != shape()) return;
  if (shape().kind != OpKind::allreduce || enter.members == counted_on_ ||
      PAPILIO_MUTANT(strict_members_agree)) {
    awaited_.erase(from);
    there_.insert(from);
  } else if (const auto missed = (enter.members & members_.all()) - counted_on_; !missed.empty()) {
    failWithout(missed, "had not sent its data, which this collective needs");
  }
}

// What those called that have left since counts too: it may be why they did.
void StrictRound::look() {
  const auto differs = [&](const auto& one) { return one.second.shape != shape(); };
  if (runs() && std::ranges::any_of(enters_, differs)) {
    std::map<Rank, RoundShape> calls{{members_.me(), shape()}};
    ContributorSet voters = there_ | awaited_;
    for (const auto& [rank, theirs] : enters_) {
      calls.emplace(rank, theirs.shape);
      voters.insert(rank);
    }
    const ContributorSet wrong = outvoted(calls, voters, members_.returned())->ranks;
    if (!wrong.empty()) failAsOutvoted(wrong);
  }
  for (const auto& [from, quit] : quits_) {
    if (runs() && !members_.gone(from)) failWith(from, quit);
  }
  advance();
}

// Who has entered has buffers for this collective: everything up to the present phase may go there.
void StrictRound::advance() {
  for (; runs() && phase_ < phases_.size(); ++phase_) {
    Phase& phase = phases_[phase_];
    (there_ - std::exchange(phase.offered, there_)).forEach([&](Rank to) {
      if (to == members_.me() || members_.gone(to) || !spec_.phases[phase_][to.value].sends) return;
      phase.unsent.insert(to);
      out_.emplace_back(effect::SendBlocks{to, seq_, phase_});
    });
    if (!(phase.lacks | awaited_).empty()) return;
    out_.emplace_back(effect::RunPhase{seq_, phase_, there_});
  }
  if (runs() && owing().empty()) finish({}, {});
}

bool StrictRound::wants(Rank from, std::uint16_t phase, std::uint32_t index) const {
  if (!runs() || phase >= phases_.size() || !phases_[phase].lacks.contains(from)) return false;
  const auto& got = phases_[phase].got[from.value];
  return index < got.size() && !got[index];
}

void StrictRound::onPlaced(Rank from, std::uint16_t phase, std::uint32_t index) {
  if (!wants(from, phase, index)) return;
  auto& got = phases_[phase].got[from.value];
  got[index] = true;
  if (std::find(got.rbegin(), got.rend(), false) != got.rend()) return;
  phases_[phase].lacks.erase(from);
  advance();
}

void StrictRound::onPosted(Rank to, std::uint16_t phase) {
  phases_[phase].unsent.erase(to);
  advance();
}

ContributorSet StrictRound::owing() const {
  ContributorSet out = awaited_;
  for (const Phase& phase : phases_) out = out | phase.lacks | phase.unsent;
  return out;
}

// A barrier carries no data, and a rank that gave all it had owes nothing: it goes on without.
void StrictRound::onGone(Rank rank) {
  for (Phase& phase : phases_) phase.unsent.erase(rank);
  if (shape().kind == OpKind::barrier) {
    awaited_.erase(rank);
    there_.erase(rank);
  }
  if (!owing().contains(rank)) return look();
  failWithout(only(rank), "had not sent its data, which this collective needs");
}

// How it fails.

void StrictRound::failWithout(const ContributorSet& gone, const char* what) {
  const Reason why = members_.goneReason(lowest(gone, {}));
  fail({ErrorKind::peer_failed, gone, why,
        "rank " + listed(gone) + " is gone (" + name(why) + ") and " + what});
}

// False: this rank has seen no other call yet.
bool StrictRound::failAsOutvoted(const ContributorSet& wrong) {
  ContributorSet others, alike;  // not as this rank; and of these, as the first of them
  for (const auto& [rank, enter] : enters_) {
    if (enter.shape == shape()) continue;
    others.insert(rank);
    if (enter.shape == enters_.at(lowest(others, {})).shape) alike.insert(rank);
  }
  if (others.empty()) return false;
  const RoundShape& theirs = enters_.at(lowest(others, {})).shape;
  const bool odd = wrong.contains(members_.me());
  finish(
      {odd ? ErrorKind::schema_mismatch : ErrorKind::peer_failed, odd ? others : wrong,
       Reason::schema,
       "the ranks called different collectives: this rank called " + describe(shape()) + ", rank " +
           listed(alike) + " called " + describe(theirs) + "; " + usualCause(shape(), theirs),
       describe(shape()), describe(theirs)},
      wrong);
  return true;
}

void StrictRound::failWith(Rank from, const msg::Quit& quit) {
  ContributorSet culprits = quit.culprits & members_.slots();
  if (culprits.empty()) culprits = only(from);
  const bool accused = culprits.contains(members_.me());
  if (quit.why == Reason::schema && failAsOutvoted(culprits)) return;
  // That one is outvoted with this rank, which is about to hear what the others have called.
  if (quit.why == Reason::schema && accused && there_.contains(from)) return;
  const std::string whom = accused ? "this rank" : "rank " + listed(culprits);
  const bool named = quit.why != Reason::none || accused || culprits.count() != 1;
  finish({ErrorKind::peer_failed, accused ? only(from) : culprits, quit.why,
          named ? "rank " + std::to_string(from.value) + " abandoned this collective because of " +
                      whom + " (" + name(quit.why) + ")"
                : whom + " abandoned this collective (abort, timeout or shutdown)"},
         culprits);
}

void StrictRound::fail(RoundError error) {
  const bool own = error.ranks.empty() || error.kind == ErrorKind::evicted ||
                   error.kind == ErrorKind::schema_mismatch;  // these name who is right
  const ContributorSet culprits = own ? only(members_.me()) : error.ranks;
  if (runs()) finish(std::move(error), culprits);
}

// All are told by all, the culprits too: the first that failed may have lost them, or died since.
void StrictRound::finish(RoundError error, const ContributorSet& culprits) {
  Report report;
  report.shape = shape();
  report.nbytes = spec_.nbytes;
  report.self_suspect = culprits.contains(members_.me()) && !error.ranks.empty();
  const auto missing = members_.all() - there_ - awaited_;
  report.outcome = missing.empty() && !error ? Outcome::complete : Outcome::degraded;
  (report.self_suspect ? missing : missing | error.ranks).forEach([&](Rank rank) {
    const bool named = error.ranks.contains(rank) && error.reason != Reason::none;
    report.blamed.emplace(rank, named ? error.reason : members_.blameFor(rank));
  });
  if (!error) {
    report.chunks.push_back(
        {0, shape().numel, Source::reduced, there_, static_cast<double>(there_.count())});
  } else if (!PAPILIO_MUTANT(strict_failure_told)) {
    const bool said = error.reason != Reason::none;
    const Reason why = said ? error.reason : members_.goneReason(lowest(culprits, {}));
    (members_.present() - only(members_.me())).forEach([&](Rank to) {
      out_.emplace_back(effect::SendControl{to, msg::Quit{seq_, why, culprits}});
    });
  }
  end_ = {seq_, std::move(report), std::move(error)};
}

}  // namespace papilio::fault
