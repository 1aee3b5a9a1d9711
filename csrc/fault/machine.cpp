#include "fault/machine.hpp"

#include <algorithm>
#include <array>
#include <cmath>

#include "core/hash.hpp"

namespace papilio::fault {

namespace {

roster::Settings settingsOf(const MachineConfig& config) {
  roster::Settings out;
  out.group = config.group;
  out.view = config.view;
  out.me = config.me;
  out.ground = {config.size, config.absent, config.options.near};
  out.patience = config.options.patience;
  out.returns = config.options.mode == Mode::bounded;
  out.first_rounds = config.first_rounds;
  out.returned = config.returned;
  return out;
}

}  // namespace

Machine::Machine(const MachineConfig& config)
    : config_(config),
      members_(config.size, config.me, config.options),
      core_(settingsOf(config), &memory_) {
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
}

void Machine::enterAllreduce(Time now, Seq seq, const RoundShape& shape, Duration timeout,
                             HostShare host) {
  onCall(now, seq, timeout);
  Local& local = locals_[seq];
  local = {shape, members_.layoutOf(shape, seq), std::move(host), now};
  roster::Round::Shares shares;
  if (local.host.combined()) {
    for (std::uint32_t c = 0; c < local.layout.chunkCount(); ++c) {
      const ReportChunk* range = rangeOf(local, ChunkIndex{c});
      shares.push_back(range != nullptr ? range->contributors : ContributorSet{});
    }
  }
  core_.enter(now, seq, shape, std::move(shares));
  if (const RoundError error = quorumError()) fail(seq, error);
}

bool Machine::whole() const {
  return members_.present().count() == config_.size && config_.size >= config_.options.min_peers &&
         !core_.out() && core_.roster().muted().empty();
}

void Machine::onHuddled(Time now, Seq seq, const RoundShape& shape,
                        const std::vector<Posted>& posted) {
  now_ = now;
  newest_ = std::max(newest_, seq);
  core_.pass(now, seq, shape);
  ++counters_.rounds_complete;
  ++counters_.rounds_huddled;
  if (posted.size() != config_.size) return;
  std::array<Time, kMaxRanks> came;
  for (std::uint32_t r = 0; r < config_.size; ++r) {
    came[r] = posted[r].came;
    hearWitness(Rank{r}, seq, posted[r].witness);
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

// Data lane.

roster::Word Machine::wordOf(Rank from, const DataHeader& header) {
  roster::Word out{header.seq, header.chunk, header.shape, false, {}, {}, header.open};
  if (header.type == MessageType::result) {
    out.result = answerOf(header).made;
  } else {
    out.data = (header.flags & kListens) == 0;
    out.bans_reducer = (header.flags & kBansReducer) != 0;
    out.share = (header.flags & kOfHost) != 0 ? header.contributors
                : out.data                    ? only(from)
                                              : ContributorSet{};
  }
  return out;
}

roster::Answer Machine::answerOf(const DataHeader& header) {
  return {header.seq,
          header.chunk,
          {Rank{header.attempt}, header.contributors, header.weight_sum, header.nonfinite},
          header.open};
}

// Does that fit what the header says? Nothing of it is looked at before.
bool Machine::wellFormed(const DataHeader& header) const {
  const RoundShape& shape = header.shape;
  if (header.view != config_.view || shape.strict || shape.numel == 0 || header.seq.value == 0 ||
      shape.root >= config_.size || !std::isfinite(header.weight) || header.weight < 0) {
    return false;
  }
  const roster::Round* known = core_.find(header.seq, shape);
  const SchemaHash schema =
      known != nullptr ? known->schema() : papilio::schemaOf(shape, config_.group, config_.view);
  if (header.schema != schema) return false;
  const Layout layout = known != nullptr ? known->layout() : members_.layoutOf(shape, header.seq);
  if (header.chunk.value >= layout.chunkLimit()) return false;
  // Of a result that all have, its name is enough.
  const bool result = header.type == MessageType::result;
  const bool listens = !result && (header.flags & kListens) != 0;
  return (header.payload_bytes == 0 && (listens || result)) ||
         (!listens && header.payload_bytes == layout.payload(header.chunk));
}

Admission Machine::judge(Time now, Rank from, const DataHeader& header) {
  now_ = now;
  if (header.type == MessageType::block) return judgeBlock(from, header);
  const auto malformed = [&] {
    ++counters_.dropped_malformed;
    return Admission::drop;
  };
  if (!((header.contributors | header.nonfinite) - members_.slots()).empty()) return malformed();
  const bool result = header.type == MessageType::result;
  if (result && (header.flags & kPassedOn) == 0) {
    const roster::Answer answer = answerOf(header);
    if (!core_.wants(from, answer)) {
      core_.take(now, from, answer);  // a sign of life
      return Admission::drop;
    }
    const roster::Round& round = *core_.mine(header.seq);
    const bool fits = round.schema() == header.schema &&
                      round.layout().payload(header.chunk) == header.payload_bytes;
    return fits ? Admission::apply : malformed();
  }
  if (!result && header.type != MessageType::contribution) return Admission::drop;
  if (!wellFormed(header)) return malformed();
  countStrangers(from);
  const roster::Word word = wordOf(from, header);
  if (core_.wants(from, word)) {
    if (header.payload_bytes != 0) return result ? Admission::take : Admission::keep;
    ++counters_.dropped_unexpected;
    return Admission::drop;
  }
  core_.hear(now, from, word);
  return Admission::drop;
}

void Machine::countStrangers(Rank from) {
  const roster::Roster& roster = core_.roster();
  if (!roster.in().contains(from)) {
    ++counters_.from_outside;
    if (roster.why(from) == Reason::schema) ++counters_.of_wrong_model;
  } else if (roster.muted().contains(from)) {
    ++counters_.of_banned;
  }
}

void Machine::onAccepted(Time now, Rank from, const DataHeader& header, bool intact) {
  now_ = now;
  if (header.type == MessageType::block) return onBlock(from, header, intact);
  const bool result = header.type == MessageType::result;
  const bool answer = result && (header.flags & kPassedOn) == 0;
  if (!intact) {
    ++counters_.dropped_corrupt;
    const RoundShape* shape = answer ? shapeOf(header.seq, header.schema) : &header.shape;
    if (shape != nullptr) core_.onDamaged(from, header.seq, header.chunk, *shape);
    return;
  }
  if (answer) {
    Local& local = locals_.at(header.seq);
    const Rank reducer = Witness::watched(local.layout, header.seq);
    if (from == reducer && header.payload_checksum != 0) {
      local.digest ^= hashCombine(header.chunk.value, header.payload_checksum);
      ++local.watched;
    }
    return core_.take(now, from, answerOf(header));
  }
  const roster::Word word = wordOf(from, header);
  hearWitness(from, header.seq, header.witness);
  if (!result) {
    given_[{header.seq, header.schema, header.chunk}][from] = {word.share, header.weight, now,
                                                               header.nonfinite};
  }
  core_.hear(now, from, word);
}

// Said once per reducer: what is wrong with its memory or its program stays wrong.
void Machine::hearWitness(Rank from, Seq seq, std::uint16_t digest) {
  const auto found = witness_.compare(seq, digest);
  if (!found) return;
  ++counters_.equivocations;
  if (equivocated_.contains(found->reducer)) return;
  equivocated_.insert(found->reducer);
  notify(EventKind::equivocation, found->reducer, Reason::corrupt, found->seq,
         "the averages it sent to rank " + std::to_string(from.value) +
             " and to this rank differ, although their checksums are valid");
}

void Machine::onReduced(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                        const ContributorSet& actual) {
  now_ = now;
  roster::Made made{members_.me(), {}, 0, {}};
  const auto& given = given_[{seq, schema, chunk}];
  compareArrivals(seq, given);
  for (const auto& [rank, one] : given) {
    made.dropped = made.dropped | one.nonfinite;
    if (actual.contains(rank)) {
      made.from = made.from | one.share;
      made.weight += static_cast<double>(one.weight);
    } else if (!members_.blacklist().contains(rank) && !members_.gone(rank)) {
      made.dropped = made.dropped | one.share;
    }
  }
  const auto local = locals_.find(seq);
  const bool own = local == locals_.end() || local->second.layout.owner(chunk) == members_.me();
  if (!own) ++counters_.stood_in;
  core_.onReduced(now, seq, chunk, made);
}

// How far behind the median each came to this round, by the first part that is made here.
void Machine::compareArrivals(Seq seq, const std::pmr::map<Rank, Given>& given) {
  const auto local = locals_.find(seq);
  if (local == locals_.end() || std::exchange(local->second.compared, true) || given.size() < 2) {
    return;
  }
  std::array<Time, kMaxRanks> came;
  ContributorSet ranks;
  auto end = came.begin();
  for (const auto& [rank, one] : given) {
    ranks.insert(rank);
    *end++ = one.came;
  }
  noteArrivals(ranks, {came.begin(), end});
}

// `came`: in the order of `ranks`.
void Machine::noteArrivals(const ContributorSet& ranks, std::span<const Time> came) {
  std::array<Duration, kMaxRanks> sorted;
  const auto end = std::ranges::transform(came, sorted.begin(), &Time::time_since_epoch).out;
  const auto median = sorted.begin() + (end - sorted.begin() - 1) / 2;
  std::nth_element(sorted.begin(), median, end);
  lag_samples_ = std::min(lag_samples_ + 1, 8U);  // the mean of the first ones
  auto next = came.begin();
  ranks.forEach([&](Rank rank) {
    double& lag = members_.at(rank).lag;
    lag += (toSeconds(std::max(*next++ - Time{*median}, Duration{})) - lag) / lag_samples_;
  });
}

void Machine::onDamaged(Time now, Seq seq, SchemaHash, ChunkIndex chunk,
                        const ContributorSet& from) {
  now_ = now;
  counters_.dropped_corrupt += from.count();
  core_.reopen(seq, chunk, from);
}

DataHeader Machine::resultHeader(Seq seq, SchemaHash schema, ChunkIndex chunk) const {
  DataHeader out;
  out.type = MessageType::result;
  out.seq = seq;
  out.schema = schema;
  out.chunk = chunk;
  const roster::Round* round = core_.mine(seq);
  if (round == nullptr) return out;
  const roster::Answer answer = core_.answer(seq, chunk);
  out.shape = round->shape();
  out.attempt = static_cast<std::uint16_t>(answer.made.by.value);
  out.contributors = answer.made.from;
  out.weight_sum = answer.made.weight;
  out.nonfinite = answer.made.dropped;
  if (!out.nonfinite.empty()) out.flags |= kNonFiniteDropped;
  out.open = answer.open;
  return out;
}

DataHeader Machine::contributionHeader(Seq seq, ChunkIndex chunk) const {
  DataHeader out;
  out.seq = seq;
  out.schema = schemaOf(seq);
  out.chunk = chunk;
  const roster::Round* round = core_.mine(seq);
  const auto local = locals_.find(seq);
  if (round == nullptr || local == locals_.end()) return out;
  const roster::Word word = core_.word(seq, chunk);
  out.shape = round->shape();
  out.weight = config_.options.weight;
  out.open = word.open;
  out.witness = witness_.says(seq);
  if (!word.data) out.flags |= kListens;
  if (word.bans_reducer) out.flags |= kBansReducer;
  if (local->second.host.combined() && !word.share.empty()) {
    out.flags |= kOfHost;
    out.contributors = word.share;
    out.nonfinite = local->second.host.nonfinite;
    out.weight = static_cast<float>(rangeOf(local->second, chunk)->weight);
  }
  return out;
}

bool Machine::wantsSend(Rank to, Seq seq, ChunkIndex chunk) const {
  const roster::Round* round = core_.mine(seq);
  return round != nullptr && round->waitsAt(to, chunk);
}

bool Machine::holdsInput(Seq seq, ChunkIndex chunk) const {
  const roster::Round* round = core_.mine(seq);
  return round != nullptr && !round->answered(chunk);
}

SchemaHash Machine::schemaOf(Seq seq) const {
  const roster::Round* round = core_.mine(seq);
  return round == nullptr ? SchemaHash{1} : round->schema();
}

const RoundShape* Machine::shapeOf(Seq seq, SchemaHash schema) const {
  const roster::Round* round = core_.mine(seq);
  return round == nullptr || round->schema() != schema ? nullptr : &round->shape();
}

// Control lane and processes.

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
  if (reason == Reason::dead) {  // of one on this host all has been read
    return core_.near(rank) ? core_.onGone(now, rank, reason) : core_.onEnded(now, rank);
  }
  core_.onLost(now, rank);
  goOnWithout(rank, reason, evidence);
  sayRoster();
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
