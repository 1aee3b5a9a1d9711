#include "fault/machine.hpp"

#include <algorithm>
#include <array>

namespace papilio::fault {

namespace {

protocol::Settings settingsOf(const MachineConfig& config, const LinkPlans& plans) {
  protocol::Settings out;
  out.group = config.group;
  out.view = config.view;
  out.me = config.me;
  out.ground = {config.size, config.absent, config.options.near, config.options.hierarchical};
  if (config.options.internet) out.ground.plans = &plans;
  out.patience = config.options.patience;
  out.returns = config.options.mode == Mode::bounded;
  out.first_rounds = config.first_rounds;
  out.returned = config.returned;
  out.miners = config.options.miners;
  return out;
}

}  // namespace

Machine::Machine(const MachineConfig& config)
    : config_(config),
      members_(config.size, config.me, config.options),
      core_(settingsOf(config, members_.plans()), &memory_) {
  members_.leaveOut(config.absent, config.absent_because);
  members_.setReturned(config.returned);
}

void Machine::begin(Time now, const std::vector<std::uint32_t>& places) {
  now_ = now;
  core_.begin(now, places);
}

void Machine::onAttached() {
  attached_ = true;
  core_.letReturn();
}

void Machine::onBusyLimit(Time now, Duration limit) {
  now_ = now;
  onAttached();
  core_.setBusyLimit(limit > config_.options.patience ? limit : Duration{});
}

void Machine::onExcuse(Time now, Duration length) {
  now_ = now;
  core_.excuseUntil(deadlineAfter(now, length));
}

void Machine::onPlan(Time now, Seq from, const LinkPlan& plan) {
  now_ = now;
  members_.plans().add(from, plan);
  core_.setPatience(config_.options.patience + 4 * plan.round_trip);
}

// Successors and the relays of a host move other amounts than the plan expects.
double Machine::paceTo(Rank to, Seq seq) const {
  if (config_.options.hierarchical || members_.present() != members_.all()) return 0;
  const protocol::Round* round = core_.mine(seq);
  const LinkPlan* plan = round != nullptr ? round->layout().shares() : nullptr;
  return plan != nullptr ? plan->pace(config_.me, to) : 0;
}

// The local rank.

const ReportChunk* Machine::rangeOf(const Local& local, ChunkIndex chunk) const {
  const auto within = local.layout.range(chunk);
  for (const ReportChunk& range : local.host.ranges) {
    if (range.start <= within.start && within.stop <= range.stop) return &range;
  }
  return nullptr;
}

void Machine::onCall(Time now, Seq seq, Duration timeout) {
  now_ = now;
  newest_ = std::max(newest_, seq);
  ceilings_[seq] = deadlineAfter(now, timeout);
  for (const auto& [from, said] : std::exchange(early_digests_, {})) {
    compareDigest(from, said.first, said.second);
  }
}

void Machine::enterAllreduce(Time now, Seq seq, const RoundShape& shape, Duration timeout,
                             HostShare host) {
  onCall(now, seq, timeout);
  Local& local = locals_[seq];
  local = {shape, members_.layoutOf(shape, seq), std::move(host), now};
  protocol::Round::Shares shares;
  if (local.host.combined()) {
    for (std::uint32_t c = 0; c < local.layout.chunkCount(); ++c) {
      const ReportChunk* range = rangeOf(local, ChunkIndex{c});
      shares.push_back(range != nullptr ? range->contributors : ContributorSet{});
    }
  }
  core_.enter(now, seq, shape, std::move(shares));
  if (const RoundError error = quorumError()) fail(seq, error);
  failWithoutHolders();
}

// A chunk might be left without any data, and its reducer could then never answer.
void Machine::failWithoutHolders() {
  for (const auto& [seq, local] : locals_) {
    if (local.host.holders.empty()) continue;
    const ContributorSet lost = local.host.holders - members_.present();
    if (lost.empty()) continue;
    fail(seq, {ErrorKind::peer_failed, lost, Reason::dead, "it held a slice of this host's sum"});
  }
}

bool Machine::whole() const {
  return members_.present().count() == config_.size && config_.size >= config_.options.min_peers &&
         !core_.out() && core_.liveMembers().muted().empty();
}

void Machine::onFastPathDone(Time now, Seq seq, const RoundShape& shape,
                             const std::vector<Posted>& posted) {
  now_ = now;
  newest_ = std::max(newest_, seq);
  core_.pass(now, seq, shape);
  ++counters_.rounds_complete;
  if (posted.size() != config_.size) return;
  std::array<Time, kMaxRanks> came;
  for (std::uint32_t r = 0; r < config_.size; ++r) {
    came[r] = posted[r].came;
    compareDigest(Rank{r}, seq, posted[r].result_digest);
  }
  if (!shape.strict) noteArrivals(members_.slots(), {came.data(), config_.size});
}

void Machine::fail(Seq seq, const RoundError& error) {
  StrictRound* strict = runningStrict(seq);
  strict != nullptr ? strict->fail(error) : core_.quit(now_, seq, error);
}

void Machine::cancel(Time now, Seq seq, ErrorKind kind, const std::string& text) {
  now_ = now;
  if (kind != ErrorKind::deadline_exceeded) return fail(seq, {kind, {}, Reason::none, text});
  ContributorSet blamed = core_.waitsFor(seq).ranks;
  if (const StrictRound* strict = runningStrict(seq)) {  // not those that wait for a silent one
    blamed = core_.silent(now) & members_.present();
    if (blamed.empty() || blamed.count() + 1 == members_.present().count())
      blamed = strict->owing();
  }
  fail(seq, {kind, blamed, Reason::unreachable, text});
}

void Machine::cancelAll(Time now, ErrorKind kind, const std::string& text) {
  for (const auto& [seq, ceiling] : ceilings_) cancel(now, seq, kind, text);
}

void Machine::ban(Time now, Rank rank, std::optional<Duration> term, const std::string& why) {
  now_ = now;
  members_.blacklist().add(now, rank, members_.at(rank).incarnation.value_or(Incarnation{}),
                           Reason::manual, term);
  ++counters_.bans;
  notify(EventKind::blacklisted, rank, Reason::manual, newest_, why);
  syncMutes();
}

void Machine::unban(Time now, Rank rank) {
  now_ = now;
  const BlacklistEntry* entry = members_.blacklist().find(rank);
  if (entry != nullptr && entry->reason == Reason::schema) {
    return notify(EventKind::blacklisted, rank, Reason::schema, newest_,
                  "unban() cannot readmit it; restart it with the right model");
  }
  if (!members_.blacklist().remove(rank)) return;
  notify(EventKind::readmitted, rank, Reason::manual, newest_, "unban");
  syncMutes();
}

void Machine::expel(Time now, Rank rank) {
  now_ = now;
  core_.expel(now, only(rank), Reason::blacklisted);
}

void Machine::expireBans(Time now) {
  const auto over = members_.blacklist().expire(now);
  for (const auto& entry : over) {
    notify(EventKind::readmitted, entry.rank, entry.reason, newest_, "its ban has expired");
  }
  if (!over.empty()) syncMutes();
}

void Machine::syncMutes() {
  ContributorSet banned;
  for (const auto& entry : members_.blacklist().entries()) banned.insert(entry.rank);
  core_.mute(banned);
}

RoundError Machine::quorumError() const {
  const std::uint32_t left = members_.present().count();
  if (left >= config_.options.min_peers) return {};
  return {
      ErrorKind::quorum_lost, members_.slots() - members_.present(), Reason::none,
      std::to_string(left) + " of " + std::to_string(config_.size) +
          " members are left, fewer than min_peers=" + std::to_string(config_.options.min_peers)};
}

// Control messages and processes.

void Machine::control(Time now, Rank from, const ControlBody& body) {
  now_ = now;
  if (std::holds_alternative<msg::Leave>(body)) {
    return onPeerGone(now, from, Reason::left, "left the group");
  }
  if (const auto* enter = std::get_if<msg::Enter>(&body)) return hear(from, *enter);
  const auto* quit = std::get_if<msg::Quit>(&body);
  if (quit == nullptr || quit->culprits.empty()) return core_.control(now, from, body);
  if (StrictRound* round = openStrict(quit->seq)) round->hear(from, *quit);
}

void Machine::onPeerUp(Time now, Rank rank, Incarnation incarnation) {
  if (members_.joining(rank)) members_.at(rank).incarnation = incarnation;
  onHeard(now, rank);
}

void Machine::onPeerGone(Time now, Rank rank, Reason reason, const std::string& evidence) {
  now_ = now;
  evidence_[rank] = evidence;
  if (core_.out()) return goOnWithout(rank, reason, evidence);
  if (reason == Reason::left) return core_.onGone(now, rank, reason);
  if (reason == Reason::dead) {
    const bool has_read_all = core_.near(rank) && !awaitsEviction(rank);
    return has_read_all ? core_.onGone(now, rank, reason) : core_.onEnded(now, rank);
  }
  core_.onLost(now, rank);
  goOnWithout(rank, reason, evidence);
  reportLiveMembers();
}

// Nothing comes from it any more, as far as this rank is concerned.
void Machine::goOnWithout(Rank rank, Reason reason, const std::string& why) {
  if (members_.gone(rank) || rank == members_.me()) return;
  members_.onGone(rank, reason);
  notify(EventKind::peer_lost, rank, reason, newest_, why);
  for (auto& [seq, round] : strict_) round.onGone(rank);
  if (const RoundError error = quorumError()) {
    for (const auto& [seq, ceiling] : ceilings_) fail(seq, error);
  }
  failWithoutHolders();
}

void Machine::onPaused(Time now, Duration gap) {
  now_ = paused_at_ = now;
  core_.onPaused(now, gap);
}

void Machine::tick(Time now) {
  now_ = now;
  for (const auto& [seq, ceiling] : ceilings_) {
    if (now < ceiling) continue;
    cancel(now, seq, ErrorKind::deadline_exceeded, "timed out waiting for the ranks named");
  }
  expireBans(now);
  core_.tick(now);
}

Time Machine::nextDeadline() const {
  if (core_.out()) return kNever;
  Time next = std::min(members_.blacklist().nextExpiry(), core_.nextDeadline());
  for (const auto& [seq, ceiling] : ceilings_) next = std::min(next, ceiling);
  return next;
}

}  // namespace papilio::fault
