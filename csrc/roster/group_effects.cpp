// What the roster decides, as effects and reports of the engine.
#include <algorithm>
#include <array>
#include <cstdio>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "roster/group_machine.hpp"
#include "roster/wire.hpp"

namespace papilio::roster {

// Everything that was taken before has been performed.
fault::Effects GroupMachine::takeEffects() {
  Effects taken = core_.takeEffects();
  for (const Effect& effect : taken) std::visit([&](const auto& e) { translate(e); }, effect);
  core_.reuse(std::move(taken));
  return std::exchange(effects_, std::exchange(spare_effects_, {}));
}

void GroupMachine::reuse(fault::Effects&& performed) {
  for (fault::Effect& effect : performed) {
    auto* finish = std::get_if<fault::effect::Finish>(&effect);
    if (finish != nullptr) spare_chunks_ = std::move(finish->report.chunks);
  }
  performed.clear();
  spare_chunks_.clear();
  spare_effects_ = std::move(performed);
}

void GroupMachine::notify(fault::EventKind kind, Rank rank, Reason reason, Seq seq,
                          std::string detail) {
  effects_.emplace_back(fault::effect::Notify{{kind, rank, reason, seq, std::move(detail)}});
}

// A rank to which no way leads is on the roster until the chair has decided.
void GroupMachine::translate(const effect::SendWord& e) {
  if (members_.gone(e.to)) return;
  if (e.result) {
    ++counters_.passed_on;
    effects_.emplace_back(
        fault::effect::SendResult{e.to, e.seq, schemaOf(e.seq), e.part, kPassedOn});
  } else {
    effects_.emplace_back(fault::effect::SendContribution{e.to, e.seq, e.part});
  }
}

void GroupMachine::translate(const effect::SendAnswer& e) {
  if (members_.gone(e.to)) return;
  effects_.emplace_back(fault::effect::SendResult{e.to, e.seq, schemaOf(e.seq), e.part, 0});
}

void GroupMachine::translate(const effect::Reduce& e) {
  if (e.from.contains(members_.me())) {  // now: the call may be over before it is reduced
    const DataHeader mine = contributionHeader(e.seq, e.part);
    const auto local = locals_.find(e.seq);
    const Time entered = local == locals_.end() ? now_ : local->second.entered;
    given_[{e.seq, mine.schema, e.part}][members_.me()] = {wordOf(members_.me(), mine).share,
                                                           mine.weight, entered, mine.nonfinite};
  }
  effects_.emplace_back(fault::effect::Reduce{e.seq, schemaOf(e.seq), e.part, e.from});
}

void GroupMachine::translate(const effect::Apply& e) {
  effects_.emplace_back(fault::effect::ApplyOwn{e.seq, schemaOf(e.seq), e.part});
}

void GroupMachine::translate(const effect::Release& e) {
  effects_.emplace_back(fault::effect::DropResult{e.seq, schemaOf(e.seq), e.part});
}

void GroupMachine::translate(const effect::Forget& e) {
  given_.erase(given_.lower_bound({e.seq, e.schema, ChunkIndex{}}),
               given_.upper_bound({e.seq, e.schema, ChunkIndex{~0U}}));
  effects_.emplace_back(fault::effect::Forget{e.seq, e.schema});
}

void GroupMachine::translate(const effect::SendControl& e) {
  effects_.emplace_back(fault::effect::SendControl{e.to, encode(e.body)});
}

void GroupMachine::translate(const effect::Waits& e) {
  const roster::Round* round = core_.mine(e.seq);
  const std::string who = (e.ranks.count() == 1 ? "rank " : "ranks ") + fault::listed(e.ranks);
  const std::string why = e.silent ? "nothing comes from there: is it stopped, or its host?"
                                   : "it answers: is it busy, or its link slow?";
  const std::string otherwise =
      attached_ ? "" : " (with papilio.attach() the others go on, and give it their state later)";
  std::array<char, 32> seconds{};
  std::snprintf(seconds.data(), seconds.size(), "%.3g", toSeconds(config_.options.patience));
  effects_.emplace_back(fault::effect::Warn{e.seq, "waits for " + who + " since " + seconds.data() +
                                                       " s in " + describe(round->shape()) +
                                                       otherwise + "; " + why});
  if (core_.ranksReturn()) return;  // then the event comes when they are left behind
  e.missing.forEach(
      [&](Rank rank) { notify(fault::EventKind::peer_slow, rank, Reason::slow, e.seq, why); });
}

void GroupMachine::translate(const effect::Lost& e) {
  if (e.ranks.contains(members_.me())) return onLeftBehind(e.why);
  e.ranks.forEach([&](Rank rank) {
    const std::string why = e.why == Reason::schema
                                ? "it has another model than most members, or made another call"
                            : e.why == Reason::slow    ? "it did not come for a patience"
                            : e.why == Reason::corrupt ? "what it sends arrives damaged"
                            : evidence_.contains(rank) ? evidence_.at(rank)
                            : e.why == Reason::dead    ? "another rank has seen its process end"
                                                       : "it gave no sign of life for a patience";
    if (e.why == Reason::schema) {
      members_.blacklist().add(now_, rank, members_.at(rank).incarnation, e.why, std::nullopt);
      ++counters_.bans;
      notify(fault::EventKind::blacklisted, rank, e.why, newest_, why);
    }
    if (e.why == Reason::slow) ++counters_.left_behind;
    if (e.why == Reason::slow || (e.why == Reason::unreachable && !evidence_.contains(rank))) {
      notify(fault::EventKind::peer_slow, rank, Reason::slow, newest_, why);
    }
    goOnWithout(rank, e.why, why);
    members_.at(rank).gone_reason = e.why;  // it may have been out of reach before
  });
}

// The calls that fail say it; those that are not the roster's must not wait for anybody.
void GroupMachine::onLeftBehind(Reason reason) {
  if (reason != Reason::schema && reason != Reason::left) {
    notify(fault::EventKind::isolated, members_.me(), reason, newest_,
           std::string("this rank is out of the group (") + fault::name(reason) +
               "): what it computes from here on is not what the others have");
  }
  strict_.leave([&](const RoundShape& shape) { return core_.whyOut(&shape); });
  for (const auto& [rank, why] : evidence_) {  // the others would have said whether they are out
    goOnWithout(rank, Reason::dead, why);
  }
}

void GroupMachine::remember(Seq seq, const Local& local) {
  const Rank reducer = fault::Witness::watched(local.layout, seq);
  const auto shard = local.layout.shardChunks(reducer);
  const bool all = shard.count != 0 && local.watched == shard.count;
  const auto digest = static_cast<std::uint16_t>(mix64(local.digest) | 1);
  witness_.record(seq, reducer, all ? digest : std::uint16_t{0});
}

void GroupMachine::translate(const effect::Finish& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end()) return;
  fault::Report report = reportOf(e.seq, it->second, static_cast<bool>(e.error));
  remember(e.seq, it->second);
  if (!e.error && !averages(report.shape)) sayWhoStandsIn(report);
  if (e.error) {
    ++counters_.rounds_failed;
  } else {
    ++(report.outcome == fault::Outcome::complete ? counters_.rounds_complete
                                                  : counters_.rounds_degraded);
  }
  effects_.emplace_back(fault::effect::Finish{e.seq, std::move(report), e.error});
  locals_.erase(it);
}

}  // namespace papilio::roster
