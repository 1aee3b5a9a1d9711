#include "fault/protocol/round.hpp"
#include "core/selector.hpp"
#include "fault/mutant.hpp"

namespace papilio::fault::protocol {

Round::Round(const LiveMembers& members, const Ground& ground, Seq seq, const RoundShape& shape,
             SchemaHash schema, std::pmr::memory_resource* memory)
    : members_(members),
      seq_(seq),
      shape_(shape),
      schema_(schema),
      layout_(Layout::of(shape, ground.size, seq, ground.absent | members.miners(), ground.near,
                         ground.planAt(seq))),
      chunks_(layout_.chunkCount(), memory),
      partials_(memory),
      hierarchical_(!members.relays().empty() && usesRelays(shape)),
      credits_(creditsFor(ground.plans != nullptr)) {}

// This rank.

void Round::enter(Shares shares, Effects& out) {
  entered_ = true;
  shares_ = std::move(shares);
  if (!members_.miners().empty()) summonMiners(out);
  beginPass(out);
}

void Round::beginPass(Effects& out) {
  const auto speak = [&](ChunkIndex index) {
    if (speaks(members_.me(), index)) say(index, out);
  };
  each([&](ChunkIndex index) { left_ += speaks(members_.me(), index) ? 1 : 0; }, pass_);
  each(speak, pass_);
}

bool Round::conclude(Effects& out) {
  if (shape_.kind != OpKind::broadcast || PAPILIO_MUTANT(a_broadcast_is_whole)) return true;
  ContributorSet from;
  each([&](ChunkIndex index) { from = from | made(index).from; }, pass_);
  if (from.count() <= 1) return true;
  pass_ += layout_.chunkCount();
  chunks_.resize(std::max<std::size_t>(chunks_.size(), pass_ + layout_.chunkCount()));
  beginPass(out);
  return false;
}

const Made* Round::applied(ChunkIndex index) const {
  const Chunk& chunk = chunks_[pass_ + index.value];
  const bool withheld = shape_.kind == OpKind::broadcast && (!over() || gave_up_);
  return chunk.here && !withheld ? &chunk.made : nullptr;
}

// No reducer waits for this rank from now on, so another result may replace one that it has
// accepted. It therefore passes none on.
void Round::quitHere(Effects& out) {
  gave_up_ = true;
  quit_.insert(members_.me());
  left_ = 0;
  each([&](ChunkIndex index) {
    Chunk& chunk = chunks_[index.value];
    chunk.inbox.data.erase(members_.me());
    dropPartial(index, out);
    const bool taken =
        chunk.state == State::kept && chunk.reducer != members_.me() && chunk.has.empty();
    if (!taken || chunk.released) return;
    chunk.state = State::open;
    if (!chunk.forwarded) out.emplace_back(effect::Release{seq_, index});
  });
}

void Round::say(ChunkIndex index, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  chunk.reducer = reducerOf(index);
  chunk.via = hierarchical_ ? route(index) : chunk.reducer;
  const bool kept = chunk.state == State::kept;
  if (chunk.reducer != members_.me()) {
    if (!gave_up_) out.emplace_back(effect::SendContribution{chunk.reducer, seq_, index, kept});
    if (relaying(index)) closePartial(index, out);
  } else if (onlyGives(members_.me())) {  // no validator is left
    hopeless_ = hopeless_ || !kept;
  } else if (kept) {
    chunk.served = chunk.has;  // results sent for the previous reducer may have been refused
    keep(index, chunk.made, out);
  } else {
    hear(members_.me(), contribution(index), out);
  }
}

Contribution Round::contribution(ChunkIndex index) const {
  const Chunk& chunk = chunks_[index.value];
  const Rank me = members_.me();
  Contribution out{seq_, index, shape_, false,
                   {},   {},    {},     members_.muted().contains(chunk.reducer)};
  if (chunk.state == State::kept && !PAPILIO_MUTANT(who_has_a_result_says_so)) {
    out.result = chunk.made;
  } else if (const Made* sum = partialSum(index)) {
    out.data = true;
    out.share = sum->from;
    out.leg = Leg::from_relay;
  } else if ((!gave_up_ || chunk.state == State::reducing) && gives(me, index)) {
    // A reduction that was decided before this rank gave up still contains its data.
    out.share.insert(me);
    if (!shares_.empty()) out.share = shares_[index.value];
    out.data =
        !out.share.empty() && (chunk.asked || chunk.via == me || !out.share.contains(chunk.via));
    if (chunk.via != chunk.reducer) out.leg = Leg::to_relay;
  }
  return out;
}

void Round::markReceived(Chunk& chunk) {
  if (chunk.here || left_ == 0) return;
  chunk.here = true;
  --left_;
}

// What this rank makes.

ContributorSet Round::speakers(ChunkIndex chunk) const {
  if (shape_.kind != OpKind::gather) return members_.in();
  return (only(Rank{shape_.root}) | only(layout_.owner(chunk))) & members_.in();
}

// Who has to speak before it is made.
ContributorSet Round::missing(ChunkIndex index) const {
  if (PAPILIO_MUTANT(all_contribute_first)) return {};
  return speakers(index) - chunks_[index.value].inbox.heard(members_) - quit_;
}

// The host backend may have failed on this rank only. Returns true if another rank's copy of the
// host's sum has to arrive first.
bool Round::askForWithheld(ChunkIndex index, Inbox& inbox, const ContributorSet& covered,
                           Effects& out) {
  const auto rank = inbox.withholding(members_.in() - quit_, covered);
  if (!rank) return false;
  inbox.remove(only(*rank));
  out.emplace_back(effect::SendControl{*rank, Want{seq_, index, shape_}});
  return true;
}

void Round::close(ChunkIndex index, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  if (chunk.state != State::open || suspended_ || !entered_) return;
  if (reducerOf(index) != members_.me() || !missing(index).empty()) return;
  if (onlyGives(members_.me()) || claimed(index)) return;
  if (hierarchical_ && refuseBanned(index, out) && !missing(index).empty()) return;
  auto [from, covered] = chunk.inbox.select(members_.in(), chunk.inbox.banned(members_));
  if (!sums() && onlyGives(layout_.owner(index))) from = sourceOf(index);
  if (askForWithheld(index, chunk.inbox, covered, out)) return;
  if (from.empty()) {  // all have quit, or the sum of the only host has failed
    hopeless_ = !(chunk.inbox.said - quit_).empty();
    return;
  }
  chunk.state = State::reducing;
  out.emplace_back(effect::Reduce{seq_, index, from});
}

void Round::onReduced(ChunkIndex index, const Made& made, Effects& out) {
  if (isRelaySlot(index)) return onPartial(chunkOf(index), made, out);
  keep(index, made, out);
  release(index, out);
}

// A rank that contributes data to a chunk has the results that lie one window earlier in the shard
// (core/credit_queue.hpp). All ranks have contributed to this chunk, so none will ask for that
// result. For a successor, this holds only if the two chunks have always had the same reducer.
void Round::release(ChunkIndex index, Effects& out) {
  const ChunkIndex before{index.value - credits_};
  if (index.value < credits_) return;
  const Rank owner = layout_.owner(index);
  const Rank by = chunks_[index.value].made.by;
  Chunk& chunk = chunks_[before.value];
  if (layout_.owner(before) != owner || chunk.made.by != by || !chunk.here || chunk.released)
    return;
  if (by != owner && layout_.succession(before) != layout_.succession(index)) return;
  chunk.released = true;
  out.emplace_back(effect::Release{seq_, before});
}

void Round::keep(ChunkIndex index, const Made& made, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  chunk.state = State::kept;
  chunk.made = made;
  dropPartial(index, out);
  if (entered_ && has(index) && !chunk.here && speaks(members_.me(), index) && left_ != 0) {
    if (takes(members_.me())) out.emplace_back(effect::Apply{seq_, index});
    markReceived(chunk);
  }
  if (reducerOf(index) != members_.me()) return;
  chunk.made.by = members_.me();
  chunk.served.insert(members_.me());
  serve(index, chunk.inbox.said, out);
}

void Round::serve(ChunkIndex index, const ContributorSet& ranks, Effects& out) {
  if (!entered_) return;  // it will, if this is its model
  Chunk& chunk = chunks_[index.value];
  const auto to = (ranks & members_.in()) - chunk.served - quit_;
  chunk.served = chunk.served | to;
  to.forEach([&](Rank rank) { out.emplace_back(effect::SendResult{rank, seq_, index}); });
}

bool Round::wants(Rank from, const Contribution& contribution) const {
  if (!accepts(from, contribution)) return false;
  if (contribution.chunk.value >= chunks_.size())
    return contribution.chunk.value < layout_.chunkLimit();
  const Chunk& chunk = chunks_[contribution.chunk.value];
  if (chunk.state != State::open) return false;
  if (contribution.leg == Leg::to_relay) {
    const auto it = partials_.find(contribution.chunk);
    return contribution.data && relaying(contribution.chunk) &&
           (it == partials_.end() ||
            (it->second.state == State::open && !it->second.inbox.data.contains(from)));
  }
  if (contribution.leg == Leg::from_relay && chunk.refused.contains(from)) return false;
  return contribution.result || (contribution.data && !chunk.inbox.data.contains(from));
}

void Round::hear(Rank from, const Contribution& contribution, Effects& out) {
  if (!accepts(from, contribution)) return;
  if (contribution.chunk.value >= chunks_.size()) chunks_.resize(contribution.chunk.value + 1);
  Chunk& chunk = chunks_[contribution.chunk.value];
  if (chunk.released) return;  // said twice: it has the result since
  if (contribution.result && members_.isMiner(from))
    return hearClaim(from, contribution.chunk, *contribution.result, out);
  if (contribution.leg == Leg::to_relay) return collect(from, contribution, out);
  if (contribution.leg == Leg::from_relay && chunk.refused.contains(from)) return;
  chunk.inbox.said.insert(from);
  if (contribution.result) {
    chunk.has.insert(from);
    chunk.served.insert(from);
    const bool makes = chunk.state == State::kept && reducerOf(contribution.chunk) == members_.me();
    if (chunk.state == State::open) return keep(contribution.chunk, *contribution.result, out);
    if (makes) return keep(contribution.chunk, chunk.made, out);  // it hands on nothing any more
    return close(contribution.chunk, out);
  }
  if (chunk.state == State::kept) {
    chunk.served.erase(from);  // what may have been sent was not taken
    // The sender expects this rank to take over.
    if (reducerOf(contribution.chunk) != members_.me()) return;
    return serve(contribution.chunk, only(from), out);
  }
  if (chunk.state == State::open) chunk.inbox.add(from, contribution);
  close(contribution.chunk, out);
}

void Round::reopen(ChunkIndex index, const ContributorSet& damaged) {
  if (!isRelaySlot(index)) {
    chunks_[index.value].state = State::open;
    chunks_[index.value].inbox.remove(damaged);
  } else if (const auto it = partials_.find(chunkOf(index)); it != partials_.end()) {
    it->second.state = State::open;
    it->second.inbox.remove(damaged);
  }
}

void Round::again(Rank to, ChunkIndex index, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  if (chunk.released) return;  // it had been sent twice
  if (entered_ && (chunk.reducer == to || (chunk.via == to && !chunk.here))) {
    chunk.asked = true;  // what has no data can not have come damaged
    out.emplace_back(
        effect::SendContribution{chunk.reducer, seq_, index, chunk.state == State::kept});
  } else if (chunk.state == State::kept) {
    out.emplace_back(effect::SendResult{to, seq_, index});
  }
}

// What others make.

bool Round::wants(Rank from, const Result& result) const {
  const Chunk& chunk = chunks_[result.chunk.value];
  const bool mine = entered_ && left_ != 0 && !chunk.here;
  if (PAPILIO_MUTANT(results_of_old_reducers_are_refused)) return mine;
  return mine && chunk.reducer == result.made.by && (from == chunk.reducer || from == chunk.via);
}

void Round::take(const Result& result, Effects& out) {
  Chunk& chunk = chunks_[result.chunk.value];
  chunk.forwarded = partialSum(result.chunk) != nullptr;
  dropPartial(result.chunk, out);
  markReceived(chunk);
  chunk.state = State::kept;
  chunk.made = result.made;
  if (chunk.forwarded) serve(result.chunk, localPeers(), out);
  release(result.chunk, out);
}

// What changes.

void Round::quit(Rank rank, Effects& out) {
  quit_.insert(rank);
  shrink(out);
}

// A contribution is sent again if its reducer or its relay is gone.
void Round::shrink(Effects& out) {
  each([&](ChunkIndex index) {
    const Chunk& chunk = chunks_[index.value];
    if (chunk.released) return;
    if (!relaying(index)) dropPartial(index, out);
    const bool moved =
        reducerOf(index) != chunk.reducer || (!chunk.here && route(index) != chunk.via);
    if (entered_ && speaks(members_.me(), index) && moved) {
      say(index, out);
    } else if (chunk.state == State::kept) {
      if (chunk.reducer == members_.me()) keep(index, chunk.made, out);
    } else if (relaying(index)) {
      closePartial(index, out);
    } else {
      close(index, out);
    }
  });
}

void Round::suspend(bool on, Effects& out) {
  suspended_ = on;
  if (!on) each([&](ChunkIndex index) { close(index, out); });
}

std::uint64_t Round::keptBytes() const {
  std::uint64_t out = 0;
  for (std::uint32_t p = 0; p < chunks_.size(); ++p) {
    const bool result = chunks_[p].state == State::kept || chunks_[p].forwarded;
    if ((result && !chunks_[p].released) || partialSum(ChunkIndex{p}) != nullptr)
      out += layout_.payload(ChunkIndex{p});
  }
  return out;
}

ContributorSet Round::lacksContributions(bool directly) const {
  for (ChunkIndex index{0}; has(index); ++index.value) {
    const Chunk& chunk = chunks_[index.value];
    if (chunk.state != State::open || reducerOf(index) != members_.me()) continue;
    ContributorSet out;
    missing(index).forEach([&](Rank rank) {
      const Rank via = routeOf(rank, index);
      const bool relayed =
          via != members_.me() && !(chunk.inbox.said | chunk.refused).contains(via);
      out.insert(directly && relayed ? via : rank);
    });
    return out;
  }
  return {};
}

ContributorSet Round::lacksResults(bool directly) const {
  ContributorSet out;
  each([&](ChunkIndex index) {
    const Chunk& chunk = chunks_[index.value];
    const bool waits = speaks(members_.me(), index) && !chunk.here;
    const bool comes = !directly || chunk.via == chunk.reducer || chunk.via == members_.me();
    if (waits && comes && chunk.reducer != members_.me()) out.insert(chunk.reducer);
  });
  return out;
}

}  // namespace papilio::fault::protocol
