// The relays of a round. A chunk's route can only change from its relay to the direct one, so ranks
// that learn of a fault at different times still end up on the same route.
#include "fault/mutant.hpp"
#include "fault/roster/round.hpp"

namespace papilio::fault::roster {

Rank Round::routeOf(Rank sender, ChunkIndex index) const {
  const Rank maker = makerOf(index);
  if (!hierarchical_ || maker != layout_.owner(index)) return maker;
  const Rank relay = roster_.relays().between(sender, maker);
  return roster_.in().contains(relay) && !quit_.contains(relay) ? relay : maker;
}

Rank Round::route(ChunkIndex index) const {
  return parts_[index.value].bypassed ? makerOf(index) : routeOf(roster_.me(), index);
}

bool Round::relaying(ChunkIndex index) const {
  return hierarchical_ && parts_[index.value].state == State::open &&
         route(index) == roster_.me() && makerOf(index) != roster_.me();
}

ContributorSet Round::localPeers() const {
  return (roster_.relays().hostOf(roster_.me()) & roster_.in()) - quit_ - only(roster_.me());
}

const Made* Round::partialSum(ChunkIndex index) const {
  const auto it = partials_.find(index);
  return it != partials_.end() && it->second.state == State::kept ? &it->second.made : nullptr;
}

std::optional<Rank> Round::nextHop(ChunkIndex index) const {
  const Part& part = parts_[index.value];
  if (part.via != roster_.me()) return part.via;
  return partialSum(index) != nullptr ? std::optional(part.maker) : std::nullopt;
}

void Round::collect(Rank from, const Word& word, Effects& out) {
  if (!relaying(word.part)) return;
  partials_[word.part].inbox.add(from, word);
  closePartial(word.part, out);
}

void Round::closePartial(ChunkIndex index, Effects& out) {
  const ContributorSet peers = localPeers();
  if (!entered_) return;
  if (peers.empty() && partialSum(index) == nullptr) return bypass(index, out);
  const auto it = partials_.find(index);
  if (it == partials_.end() || it->second.state != State::open) return;
  Inbox& inbox = it->second.inbox;
  if (!(peers - inbox.said).empty()) return;
  inbox.add(roster_.me(), word(index));
  const auto [senders, covered] = inbox.select(roster_.in(), {});
  if (askForWithheld(index, inbox, covered, out)) return;
  it->second.state = State::reducing;
  // Only the reducer applies bans, and it needs the individual contributions for that.
  const bool bans = !inbox.banning.empty() || !(covered & roster_.muted()).empty();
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
    out.emplace_back(effect::SendWord{parts_[index.value].maker, seq_, index, false});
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
  Part& part = parts_[index.value];
  part.bypassed = true;
  dropPartial(index, out);
  if (entered_ && !part.here && part.via != part.maker) say(index, out);
}

// Returns true if a partial sum contained a rank that this reducer has banned.
bool Round::refuseBanned(ChunkIndex index, Effects& out) {
  if (PAPILIO_MUTANT(bans_split_partial_sums)) return false;
  Part& part = parts_[index.value];
  ContributorSet refused;
  (part.inbox.relays & roster_.in()).forEach([&](Rank relay) {
    if ((part.inbox.shareOf(relay) & roster_.muted()).empty()) return;
    refused.insert(relay);
    requestBypass(index, roster_.relays().hostOf(relay) & roster_.in(), out);
  });
  part.inbox.remove(refused);
  part.refused = part.refused | refused;
  return !refused.empty();
}

}  // namespace papilio::fault::roster
