// The relays of a round. A chunk's route can only change from its relay to the direct one, so ranks
// that learn of a fault at different times still end up on the same route.
#include "fault/mutant.hpp"
#include "fault/protocol/round.hpp"

namespace papilio::fault::protocol {

Rank Round::routeOf(Rank sender, ChunkIndex index) const {
  const Rank reducer = reducerOf(index);
  if (!hierarchical_ || reducer != layout_.owner(index)) return reducer;
  const Rank relay = members_.relays().between(sender, reducer);
  return members_.in().contains(relay) && !quit_.contains(relay) ? relay : reducer;
}

Rank Round::route(ChunkIndex index) const {
  return chunks_[index.value].bypassed ? reducerOf(index) : routeOf(members_.me(), index);
}

bool Round::relaying(ChunkIndex index) const {
  return hierarchical_ && chunks_[index.value].state == State::open &&
         route(index) == members_.me() && reducerOf(index) != members_.me();
}

ContributorSet Round::localPeers() const {
  return (members_.relays().hostOf(members_.me()) & members_.in()) - quit_ - only(members_.me());
}

const Made* Round::partialSum(ChunkIndex index) const {
  const auto it = partials_.find(index);
  return it != partials_.end() && it->second.state == State::kept ? &it->second.made : nullptr;
}

std::optional<Rank> Round::nextHop(ChunkIndex index) const {
  const Chunk& chunk = chunks_[index.value];
  if (chunk.via != members_.me()) return chunk.via;
  return partialSum(index) != nullptr ? std::optional(chunk.reducer) : std::nullopt;
}

void Round::collect(Rank from, const Contribution& contribution, Effects& out) {
  if (!relaying(contribution.chunk)) return;
  partials_[contribution.chunk].inbox.add(from, contribution);
  closePartial(contribution.chunk, out);
}

void Round::closePartial(ChunkIndex index, Effects& out) {
  const ContributorSet peers = localPeers();
  if (!entered_) return;
  if (peers.empty() && partialSum(index) == nullptr) return bypass(index, out);
  const auto it = partials_.find(index);
  if (it == partials_.end() || it->second.state != State::open) return;
  Inbox& inbox = it->second.inbox;
  if (!(peers - inbox.said).empty()) return;
  inbox.add(members_.me(), contribution(index));
  const auto [senders, covered] = inbox.select(members_.in(), {});
  if (askForWithheld(index, inbox, covered, out)) return;
  it->second.state = State::reducing;
  // Only the reducer applies bans, and it needs the individual contributions for that.
  const bool bans = !inbox.banning.empty() || !(covered & members_.muted()).empty();
  if (bans || senders.empty()) return onPartial(index, {}, out);
  out.emplace_back(effect::Reduce{seq_, relaySlot(index), senders});
}

void Round::onPartial(ChunkIndex index, const Made& made, Effects& out) {
  const auto it = partials_.find(index);
  if (it == partials_.end()) {  // the route has changed meanwhile
    out.emplace_back(effect::Release{seq_, relaySlot(index)});
  } else if (made.from.empty()) {
    requestBypass(index, localPeers(), out);
    bypass(index, out);
  } else {
    it->second.state = State::kept;
    it->second.made = made;
    out.emplace_back(effect::SendContribution{chunks_[index.value].reducer, seq_, index, false});
  }
}

void Round::dropPartial(ChunkIndex index, Effects& out) {
  if (partials_.erase(index) != 0) out.emplace_back(effect::Release{seq_, relaySlot(index)});
}

void Round::requestBypass(ChunkIndex index, const ContributorSet& ranks, Effects& out) {
  ranks.forEach([&](Rank rank) {
    out.emplace_back(effect::SendControl{rank, Want{seq_, index, shape_, true}});
  });
}

void Round::bypass(ChunkIndex index, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  chunk.bypassed = true;
  dropPartial(index, out);
  if (entered_ && !chunk.here && chunk.via != chunk.reducer) say(index, out);
}

// Returns true if a partial sum contained a rank that this reducer has banned.
bool Round::refuseBanned(ChunkIndex index, Effects& out) {
  if (PAPILIO_MUTANT(bans_split_partial_sums)) return false;
  Chunk& chunk = chunks_[index.value];
  ContributorSet refused;
  (chunk.inbox.relays & members_.in()).forEach([&](Rank relay) {
    if ((chunk.inbox.shareOf(relay) & members_.muted()).empty()) return;
    refused.insert(relay);
    requestBypass(index, members_.relays().hostOf(relay) & members_.in(), out);
  });
  chunk.inbox.remove(refused);
  chunk.refused = chunk.refused | refused;
  return !refused.empty();
}

}  // namespace papilio::fault::protocol
