// Translates between the headers of data messages and the protocol's events.
#include <algorithm>
#include <array>
#include <cmath>

#include "core/hash.hpp"
#include "fault/machine.hpp"

namespace papilio::fault {

protocol::Contribution Machine::contributionOf(Rank from, const DataHeader& header) {
  protocol::Contribution out{header.seq, header.chunk, header.shape, false, {}, {}, header.open};
  if (header.type == MessageType::result) {
    out.result = resultOf(header).made;
  } else {
    out.data = (header.flags & kListens) == 0;
    if ((header.flags & kToRelay) != 0) out.leg = protocol::Leg::to_relay;
    if ((header.flags & kFromRelay) != 0) out.leg = protocol::Leg::from_relay;
    out.bans_reducer = (header.flags & kBansReducer) != 0;
    out.share = (header.flags & kOfHost) != 0 ? header.contributors
                : out.data                    ? only(from)
                                              : ContributorSet{};
  }
  return out;
}

protocol::Result Machine::resultOf(const DataHeader& header) {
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
  if ((header.flags & kFromRelay) != 0 &&
      ((header.flags & (kOfHost | kListens | kToRelay)) != kOfHost ||
       !std::isfinite(header.weight_sum) || header.weight_sum < 0)) {
    return false;
  }
  const protocol::Round* known = core_.find(header.seq, shape);
  const SchemaHash schema =
      known != nullptr ? known->schema() : papilio::schemaOf(shape, config_.group, config_.view);
  if (header.schema != schema) return false;
  const Layout layout = known != nullptr ? known->layout() : members_.layoutOf(shape, header.seq);
  if (header.chunk.value >= layout.chunkLimit() || protocol::isRelaySlot(header.chunk))
    return false;
  // Of a result that all have, its name is enough.
  const bool result = header.type == MessageType::result;
  const bool listens = !result && (header.flags & kListens) != 0;
  return (header.payload_bytes == 0 && (listens || result)) ||
         (!listens && header.payload_bytes == layout.payload(header.chunk));
}

// A miner, and any sender in a clipped round, speaks only for itself.
bool Machine::overreaches(Rank from, const DataHeader& header) const {
  const bool miner = core_.liveMembers().isMiner(from);
  if (header.type != MessageType::contribution || !(miner || header.shape.clipped)) return false;
  return (header.flags & (kOfHost | kToRelay | kFromRelay)) != 0 || (miner && header.weight != 1);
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
    const protocol::Result from_reducer = resultOf(header);
    if (!core_.wants(from, from_reducer)) {
      core_.take(now, from, from_reducer);  // a sign of life
      return Admission::drop;
    }
    const protocol::Round& round = *core_.mine(header.seq);
    const bool fits = round.schema() == header.schema &&
                      round.layout().payload(header.chunk) == header.payload_bytes;
    return fits ? Admission::apply : malformed();
  }
  if (!result && header.type != MessageType::contribution) return Admission::drop;
  if (!wellFormed(header) || overreaches(from, header)) return malformed();
  countStrangers(from);
  const protocol::Contribution contribution = contributionOf(from, header);
  if (core_.wants(from, contribution)) {
    if (header.payload_bytes != 0) return result ? Admission::take : Admission::keep;
    ++counters_.dropped_unexpected;
    return Admission::drop;
  }
  core_.hear(now, from, contribution);
  return Admission::drop;
}

void Machine::countStrangers(Rank from) {
  const protocol::LiveMembers& live_members = core_.liveMembers();
  if (!live_members.in().contains(from)) {
    ++counters_.from_outside;
    if (live_members.why(from) == Reason::schema) ++counters_.of_wrong_model;
  } else if (live_members.muted().contains(from)) {
    ++counters_.of_banned;
  }
}

void Machine::onAccepted(Time now, Rank from, const DataHeader& header, bool intact) {
  now_ = now;
  if (header.type == MessageType::block) return onBlock(from, header, intact);
  const bool result = header.type == MessageType::result;
  const bool from_reducer = result && (header.flags & kPassedOn) == 0;
  if (!intact) {
    ++counters_.dropped_corrupt;
    const RoundShape* shape = from_reducer ? shapeOf(header.seq, header.schema) : &header.shape;
    if (shape != nullptr) core_.onDamaged(from, header.seq, header.chunk, *shape);
    return;
  }
  if (from_reducer) {
    Local& local = locals_.at(header.seq);
    const Rank reducer = DigestCheck::watched(local.layout, header.seq);
    if (Rank{header.attempt} == reducer && header.payload_checksum != 0) {
      local.digest ^= hashCombine(header.chunk.value, header.payload_checksum);
      ++local.watched;
    }
    return core_.take(now, from, resultOf(header));
  }
  const protocol::Contribution contribution = contributionOf(from, header);
  if (!core_.liveMembers().isMiner(from)) compareDigest(from, header.seq, header.result_digest);
  if (!result) {
    given_[{header.seq, header.schema, slotOf(header)}][from] = {
        contribution.share, termOf(header).weight, now, header.nonfinite};
  }
  core_.hear(now, from, contribution);
}

// Said once per reducer: what is wrong with its memory or its program stays wrong. The event makes
// a rank refuse its next call, so it must not come before the call that the peers are in.
void Machine::compareDigest(Rank from, Seq seq, std::uint16_t digest) {
  if (seq > newest_) {
    if (digest_check_.compare(seq, digest)) early_digests_.try_emplace(from, seq, digest);
    return;
  }
  const auto found = digest_check_.compare(seq, digest);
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
  protocol::Made made{members_.me(), {}, 0, {}};
  const auto& given = given_[{seq, schema, chunk}];
  const bool partial = protocol::isRelaySlot(chunk);
  if (!partial) compareArrivals(seq, given);
  for (const auto& [rank, one] : given) {
    made.dropped = made.dropped | one.nonfinite;
    if (actual.contains(rank)) {
      made.from = made.from | one.share;
      made.weight += one.weight;
    } else if (!members_.blacklist().contains(rank) && !members_.gone(rank)) {
      made.dropped = made.dropped | one.share;
    }
  }
  const auto local = locals_.find(seq);
  made.dropped = made.dropped - made.from;
  const Rank owner =
      partial || local == locals_.end() ? made.by : local->second.layout.owner(chunk);
  if (!made.isOriginal(owner, config_.options.miners)) ++counters_.as_successor;
  core_.onReduced(now, seq, chunk, made);
}

// Measures how far behind the median each rank entered this round, at the first chunk that this
// rank reduces.
void Machine::compareArrivals(Seq seq, const std::pmr::map<Rank, Given>& given) {
  const auto local = locals_.find(seq);
  if (local == locals_.end() || std::exchange(local->second.compared, true) || given.size() < 2) {
    return;
  }
  std::array<Time, kMaxRanks> came;
  ContributorSet ranks;
  for (const auto& [sender, one] : given) {
    ranks = ranks | one.share;
    one.share.forEach([&, at = one.came](Rank rank) { came[rank.value] = at; });
  }
  if (ranks.empty()) return;
  auto end = came.begin();
  ranks.forEach([&](Rank rank) { *end++ = came[rank.value]; });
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
  const protocol::Round* round = core_.mine(seq);
  if (round == nullptr) return out;
  const protocol::Result result = core_.result(seq, chunk);
  out.shape = round->shape();
  out.attempt = static_cast<std::uint16_t>(result.made.by.value);
  out.contributors = result.made.from;
  out.weight_sum = result.made.weight;
  out.nonfinite = result.made.dropped;
  if (!out.nonfinite.empty()) out.flags |= kNonFiniteDropped;
  out.open = result.open;
  return out;
}

DataHeader Machine::contributionHeader(Seq seq, ChunkIndex chunk) const {
  DataHeader out;
  out.seq = seq;
  out.schema = schemaOf(seq);
  out.chunk = chunk;
  const protocol::Round* round = core_.mine(seq);
  const auto local = locals_.find(seq);
  if (round == nullptr || local == locals_.end()) return out;
  const protocol::Contribution contribution = core_.contribution(seq, chunk);
  out.shape = round->shape();
  out.weight = config_.options.weight;
  out.open = contribution.open;
  out.result_digest = digest_check_.says(seq);
  if (!contribution.data) out.flags |= kListens;
  if (contribution.bans_reducer) out.flags |= kBansReducer;
  if (contribution.leg == protocol::Leg::to_relay) out.flags |= kToRelay;
  if (const protocol::Made* sum = round->partialSum(chunk)) {
    out.flags |= kOfHost | kFromRelay;
    out.contributors = sum->from;
    out.nonfinite = sum->dropped;
    out.weight_sum = sum->weight;
  } else if (local->second.host.combined() && !contribution.share.empty()) {
    out.flags |= kOfHost;
    out.contributors = contribution.share;
    out.nonfinite = local->second.host.nonfinite;
    out.weight = static_cast<float>(rangeOf(local->second, chunk)->weight);
  }
  return out;
}

bool Machine::wantsSend(Rank to, Seq seq, ChunkIndex chunk) const {
  const protocol::Round* round = core_.mine(seq);
  return round != nullptr && round->waitsAt(to, chunk);
}

bool Machine::holdsInput(Seq seq, ChunkIndex chunk) const {
  const protocol::Round* round = core_.mine(seq);
  return round != nullptr && !round->answered(chunk);
}

SchemaHash Machine::schemaOf(Seq seq) const {
  const protocol::Round* round = core_.mine(seq);
  return round == nullptr ? SchemaHash{1} : round->schema();
}

const RoundShape* Machine::shapeOf(Seq seq, SchemaHash schema) const {
  const protocol::Round* round = core_.mine(seq);
  return round == nullptr || round->schema() != schema ? nullptr : &round->shape();
}

}  // namespace papilio::fault
