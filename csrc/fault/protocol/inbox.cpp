#include "fault/protocol/inbox.hpp"

namespace papilio::fault::protocol {

void Inbox::add(Rank from, const Contribution& contribution) {
  said.insert(from);
  if (contribution.bans_reducer) banning.insert(from);
  if (data.contains(from)) return;  // only the first payload was stored
  if (contribution.data) data.insert(from);
  if (contribution.leg == Leg::from_relay) relays.insert(from);
  if (!contribution.share.empty() && contribution.share != only(from))
    shares[from] = contribution.share;
}

void Inbox::remove(const ContributorSet& senders) {
  senders.forEach([&](Rank rank) { shares.erase(rank); });
  said = said - senders;
  data = data - senders;
  relays = relays - senders;
}

ContributorSet Inbox::shareOf(Rank sender) const {
  const auto it = shares.find(sender);
  return it == shares.end() ? only(sender) : it->second;
}

ContributorSet Inbox::heard(const LiveMembers& members) const {
  ContributorSet out = said;
  (relays & members.in()).forEach([&](Rank relay) { out = out | members.relays().hostOf(relay); });
  return out;
}

// A reducer that all other contributors have banned leaves its own data out, so a ban holds in the
// banned rank's shard even if that rank's program never calls ban().
ContributorSet Inbox::banned(const LiveMembers& members) const {
  if (banning.empty()) return members.muted();
  const ContributorSet with_me = members.muted() | only(members.me());
  const ContributorSet others = (heard(members) & members.validators()) - with_me;
  return !others.empty() && (others - banning).empty() ? with_me : members.muted();
}

Inbox::Selection Inbox::select(const ContributorSet& live, const ContributorSet& omit) const {
  const ContributorSet present = data & live;
  ContributorSet wanted = present - omit;
  for (const auto& [rank, share] : shares) {
    if (present.contains(rank) && !(share - omit).empty()) wanted.insert(rank);
  }
  if (wanted.empty()) wanted = present;
  if (shares.empty()) return {wanted, wanted};
  Selection out;
  const auto take = [&](Rank rank) {
    if (!wanted.contains(rank) || !(out.covered & shareOf(rank)).empty()) return;
    out.senders.insert(rank);
    out.covered = out.covered | shareOf(rank);
  };
  // Larger sums come first, because they contain the smaller ones that they overlap.
  relays.forEach(take);
  for (const auto& [rank, share] : shares) take(rank);
  wanted.forEach(take);
  return out;
}

std::optional<Rank> Inbox::withholding(const ContributorSet& ranks,
                                       const ContributorSet& covered) const {
  for (const auto& [rank, share] : shares) {
    if (ranks.contains(rank) && !data.contains(rank) && !(share - covered).empty()) return rank;
  }
  return std::nullopt;
}

}  // namespace papilio::fault::protocol
