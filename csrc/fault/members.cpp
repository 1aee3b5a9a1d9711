#include "fault/members.hpp"

namespace papilio::fault {

void Members::leaveOut(const ContributorSet& absent, Reason why) {
  absent_ = absent;
  absent.forEach([&](Rank rank) { onGone(rank, why); });
}

Reason Members::blameFor(Rank rank) const {
  const BlacklistEntry* entry = blacklist_.find(rank);
  // Its process usually ends soon after; what it is missing for is still its model.
  if (entry != nullptr && entry->reason == Reason::schema) return Reason::schema;
  if (gone(rank)) return goneReason(rank);
  if (entry != nullptr) return entry->reason;
  return joining(rank) ? Reason::unreachable : Reason::slow;
}

PeerState Members::state(Rank rank) const {
  if (rank == me_) return PeerState::self;
  if (goneReason(rank) == Reason::left) return PeerState::left;
  if (goneReason(rank) == Reason::slow) return PeerState::suspect;  // it lives, and may come back
  if (gone(rank)) return PeerState::dead;
  if (blacklist_.contains(rank)) return PeerState::blacklisted;
  return joining(rank) ? PeerState::joining : PeerState::live;
}

}  // namespace papilio::fault
