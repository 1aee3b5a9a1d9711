// Translates the protocol's decisions into effects and reports for the engine.
#include <algorithm>
#include <array>
#include <cstdio>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "fault/machine.hpp"

namespace papilio::fault {

namespace {

std::string patienceText(const GroupOptions& options) {
  std::array<char, 32> text{};
  std::snprintf(text.data(), text.size(), "%.4g s (patience)", toSeconds(options.patience));
  return text.data();
}

}  // namespace

// Everything that was taken before has been performed.
Effects Machine::takeEffects() {
  protocol::Effects taken = core_.takeEffects();
  for (const auto& effect : taken) std::visit([&](const auto& e) { translate(e); }, effect);
  core_.reuse(std::move(taken));
  sweepStrict();
  return std::exchange(effects_, std::exchange(spare_effects_, {}));
}

void Machine::reuse(Effects&& performed) {
  for (Effect& effect : performed) {
    auto* end = std::get_if<effect::Finish>(&effect);
    if (end != nullptr) spare_chunks_ = std::move(end->report.chunks);
  }
  performed.clear();
  spare_chunks_.clear();
  spare_effects_ = std::move(performed);
}

void Machine::notify(EventKind kind, Rank rank, Reason reason, Seq seq, std::string detail) {
  effects_.emplace_back(effect::Notify{{kind, rank, reason, seq, std::move(detail)}});
}

// An unreachable rank remains a live member until the coordinator has decided.
void Machine::translate(const protocol::effect::SendContribution& e) {
  if (members_.gone(e.to)) return;
  if (e.result) {
    ++counters_.passed_on;
    effects_.emplace_back(effect::SendResult{e.to, e.seq, schemaOf(e.seq), e.chunk, kPassedOn});
  } else {
    effects_.emplace_back(effect::SendContribution{e.to, e.seq, e.chunk});
  }
}

void Machine::translate(const protocol::effect::SendResult& e) {
  if (members_.gone(e.to)) return;
  effects_.emplace_back(effect::SendResult{e.to, e.seq, schemaOf(e.seq), e.chunk, 0});
}

void Machine::translate(const protocol::effect::Reduce& e) {
  effect::Reduce out{e.seq, schemaOf(e.seq), e.chunk, e.from};
  if (e.from.contains(members_.me())) {  // now: the call may be over before it is reduced
    const DataHeader mine = contributionHeader(e.seq, protocol::chunkOf(e.chunk));
    const auto local = locals_.find(e.seq);
    const Time entered = local == locals_.end() ? now_ : local->second.entered;
    out.own = termOf(mine);
    given_[{e.seq, mine.schema, e.chunk}][members_.me()] = {
        contributionOf(members_.me(), mine).share, out.own.weight, entered, mine.nonfinite};
  }
  effects_.emplace_back(out);
}

void Machine::translate(const protocol::effect::Apply& e) {
  effects_.emplace_back(effect::ApplyOwn{e.seq, schemaOf(e.seq), e.chunk});
}

void Machine::translate(const protocol::effect::Release& e) {
  effects_.emplace_back(effect::DropResult{e.seq, schemaOf(e.seq), e.chunk});
}

void Machine::translate(const protocol::effect::Forget& e) {
  given_.erase(given_.lower_bound({e.seq, e.schema, ChunkIndex{}}),
               given_.upper_bound({e.seq, e.schema, ChunkIndex{~0U}}));
  effects_.emplace_back(effect::Forget{e.seq, e.schema});
}

void Machine::translate(const protocol::effect::SendControl& e) {
  effects_.emplace_back(effect::SendControl{e.to, e.body});
}

void Machine::translate(const protocol::effect::Waits& e) {
  ++counters_.stalls;
  const protocol::Round* round = core_.mine(e.seq);
  const std::string who = (e.ranks.count() == 1 ? "rank " : "ranks ") + listed(e.ranks);
  const std::string why = e.silent ? "no response: the process or host may be stopped"
                                   : "the process responds: it may be busy or on a slow link";
  const std::string otherwise =
      attached_ ? "" : " (with papilio.attach() and a job-driven loop, late ranks are evicted)";
  effects_.emplace_back(effect::Warn{e.seq, "this rank still waits for " + who + " after " +
                                                patienceText(config_.options) + " in " +
                                                describe(round->shape()) + otherwise + "; " + why});
  if (core_.ranksReturn()) return;  // then the event comes when they are left behind
  e.missing.forEach(
      [&](Rank rank) { notify(EventKind::peer_slow, rank, Reason::slow, e.seq, why); });
}

void Machine::translate(const protocol::effect::Lost& e) {
  if (e.ranks.contains(members_.me())) return onLeftBehind(e.why);
  e.ranks.forEach([&](Rank rank) {
    const std::string why =
        e.why == Reason::schema ? "its model or collective differs from the majority's"
        : e.why == Reason::slow
            ? "it was too late for the collective; see patience and busy_timeout"
        : e.why == Reason::corrupt ? "its data repeatedly failed checksums"
        : e.why == Reason::diverged
            ? "it has a result that a failed validator sent to no other validator"
        : e.why == Reason::blacklisted ? "a validator has evicted it"
        : evidence_.contains(rank)     ? evidence_.at(rank)
        : e.why == Reason::dead        ? "another rank has seen its process end"
                                       : "no response within " + patienceText(config_.options);
    if (e.why == Reason::schema) {
      members_.blacklist().add(now_, rank, members_.at(rank).incarnation.value_or(Incarnation{}),
                               e.why, std::nullopt);
      ++counters_.bans;
      notify(EventKind::blacklisted, rank, e.why, newest_, why);
    }
    if (e.why == Reason::slow) ++counters_.left_behind;
    if (e.why == Reason::slow || (e.why == Reason::unreachable && !evidence_.contains(rank))) {
      notify(EventKind::peer_slow, rank, Reason::slow, newest_, why);
    }
    goOnWithout(rank, e.why, why);
    members_.onGone(rank, e.why);  // it may have been out of reach before
  });
  reportLiveMembers();
}

void Machine::reportLiveMembers() {
  bool misses = false;
  (members_.all() - members_.present()).forEach([&](Rank rank) {
    misses = misses || members_.goneReason(rank) != Reason::left;
  });
  effects_.emplace_back(effect::LiveMembersChanged{core_.liveMembers().in(), misses});
}

// The failing calls report the eviction. Calls that protocol::Machine does not run must not wait
// for any rank.
void Machine::onLeftBehind(Reason reason) {
  if (reason != Reason::schema && reason != Reason::left) {
    notify(EventKind::isolated, members_.me(), reason, newest_,
           std::string("this rank was evicted from the group (") + name(reason) +
               "); its results now differ from those of the other ranks");
  }
  for (auto& [seq, round] : strict_) round.fail(core_.whyOut(&round.shape()));
  reportLiveMembers();
  for (const auto& [rank, why] : evidence_) {  // the others would have reported their eviction
    goOnWithout(rank, Reason::dead, why);
  }
}

void Machine::remember(Seq seq, const Local& local) {
  const Rank reducer = DigestCheck::watched(local.layout, seq);
  const auto shard = local.layout.shardChunks(reducer);
  const bool all = shard.count != 0 && local.watched == shard.count;
  const auto digest = static_cast<std::uint16_t>(mix64(local.digest) | 1);
  digest_check_.record(seq, reducer, all ? digest : std::uint16_t{0});
}

void Machine::translate(const protocol::effect::Finish& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end()) return;
  Report report = reportOf(e.seq, it->second, static_cast<bool>(e.error));
  remember(e.seq, it->second);
  locals_.erase(it);
  finish({e.seq, std::move(report), e.error});
}

void Machine::finish(effect::Finish end) {
  end.report.seq = end.seq;
  end.report.view = config_.view;
  const bool whole = end.report.outcome == Outcome::complete;
  ++(end.error ? counters_.rounds_failed
     : whole   ? counters_.rounds_complete
               : counters_.rounds_degraded);
  ceilings_.erase(end.seq);
  effects_.emplace_back(std::move(end));
}

}  // namespace papilio::fault
