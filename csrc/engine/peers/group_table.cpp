#include "engine/peers/group_table.hpp"

#include <algorithm>

namespace papilio::engine {

bool GroupTable::reserve(GroupId id) {
  std::lock_guard lock(ids_mutex_);
  return group_ids_.insert(id).second;
}

void GroupTable::addGroup(GroupHost& host, GroupConfig config,
                          std::shared_ptr<GroupShared> shared) {
  const GroupId id = config.id;
  auto runtime =
      std::make_unique<GroupRuntime>(host, std::move(config), context_.incarnation, shared);
  GroupRuntime& group = *runtime;
  groups_[id] = {std::move(runtime), shared};
  const GroupConfig& own = group.config();
  (ContributorSet::firstN(own.size) - own.absent - only(own.rank)).forEach([&](Rank rank) {
    if (!group.onDemand().contains(rank) || peers_.isUp(own.records[rank.value])) {
      connect(group, rank);
    }
  });
  const auto pending = pending_joins_.find(id);
  if (pending == pending_joins_.end()) return;
  const auto joins = std::move(pending->second);
  pending_joins_.erase(pending);
  for (const auto& [peer, join] : joins) {
    --peers_[peer].early_joins;
    onJoin(peers_[peer], id, join);
  }
}

void GroupTable::connect(GroupRuntime& group, Rank rank) {
  if (group.peerOf(rank) != kNoPeer) return;
  PeerLink& peer = peers_[peers_.peerFor(group.config().records[rank.value])];
  group.setPeer(rank, peer.id);
  peer.groups.emplace_back(&group, rank);
  if (peer.state == PeerLink::State::down) {
    group.onGone(rank, peer.down_reason, peer.down_detail);
  } else if (peer.went_on_from == group.config().id) {
    group.onControl(rank, msg::Leave{rank, true});
  } else if (peer.state == PeerLink::State::up) {
    announce(group, peer);
  }
}

void GroupTable::onPeerUp(PeerLink& peer) {
  for (const auto& [group, rank] : peer.groups) announce(*group, peer);
  // Another miner has called, and it may need this one in any of their common groups.
  for (const auto& entry : groups_) {
    GroupRuntime& group = *entry.second.runtime;
    group.onDemand().forEach([&](Rank rank) {
      if (group.config().records[rank.value] == peer.record) connect(group, rank);
    });
  }
  onConnectionChanged();
}

void GroupTable::announce(GroupRuntime& group, PeerLink& peer) {
  const auto& config = group.config();
  peers_.sendControl(peer.id, ControlMessage{config.id, msg::Join{config.rank, config.size}});
}

void GroupTable::controlMessage(PeerLink& peer, std::span<const std::byte> bytes) {
  const PeerId from = peer.id;
  const auto message = parseControl(bytes);
  if (!message) {
    context_.count("rejected.control");
    return;
  }
  if (const auto* join = std::get_if<msg::Join>(&message->body)) {
    onJoin(peer, message->group, *join);
    return;
  }
  if (const auto* leave = std::get_if<msg::Leave>(&message->body)) {
    return onLeave(peer, message->group, *leave);
  }
  GroupRuntime* found = group(message->group);
  const auto rank = found != nullptr ? found->rankOf(from) : std::nullopt;
  if (!rank) return;
  if (!fitsGroup(message->body, found->config().size)) return context_.count("rejected.control");
  // LEAVE is also said to a rank that comes when it has been given up.
  const bool asked = groups_.at(message->group).leaving || found->machine().members().gone(*rank);
  if (asked && fault::releases(message->body, found->config().rank))
    return onReleased(message->group, from);
  found->onControl(*rank, message->body);
}

void GroupTable::onJoin(PeerLink& peer, GroupId id, const msg::Join& join) {
  GroupRuntime* found = group(id);
  if (found == nullptr) {
    if (peer.state == PeerLink::State::down || peer.early_joins >= kMaxEarlyJoins) return;
    if (pending_joins_[id].insert_or_assign(peer.id, join).second) ++peer.early_joins;
    return;
  }
  const auto rank = found->rankOf(peer.id);
  if (!rank || *rank != join.rank || join.size != found->config().size) {
    context_.count("rejected.join");
    return;
  }
  // Before the eviction, a goodbye to that rank alone would make the live members differ.
  if (found->machine().members().gone(*rank) && !found->machine().awaitsEviction(*rank)) {
    // It comes too late: the others have given it up, and it must not wait for them.
    sayLeave(peer, id, true);
    return;
  }
  found->onJoin(*rank, peer.hello.incarnation);
}

// A member that has left this view may ask too. The view change admits it once its slot is free.
void GroupTable::want(GroupId id, std::vector<Party> parties) {
  const auto found = groups_.find(id);
  if (found == groups_.end()) return;
  GroupEntry& entry = found->second;
  const auto is_invalid = [&](const Joiner& joiner) {
    return joiner.rank.value >= entry.runtime->config().size || joiner.record == context_.record;
  };
  std::erase_if(parties,
                [&](const Party& party) { return std::ranges::any_of(party, is_invalid); });
  for (const Party& party : parties) {
    for (const Joiner& joiner : party) peers_.peerFor(joiner.record);
  }
  entry.wanted = std::move(parties);
  proposeConnected(entry);
}

void GroupTable::proposeConnected(GroupEntry& entry) {
  const auto is_up = [&](const Joiner& joiner) { return peers_.isUp(joiner.record); };
  std::vector<Party> connected;
  for (const Party& party : entry.wanted) {
    if (std::ranges::all_of(party, is_up)) connected.push_back(party);
  }
  entry.runtime->views().want(std::move(connected));
}

void GroupTable::onConnectionChanged() {
  for (auto& [id, entry] : groups_) {
    if (!entry.wanted.empty() && !entry.leaving) proposeConnected(entry);
  }
}

GroupRuntime* GroupTable::group(GroupId id) {
  const auto it = groups_.find(id);
  return it == groups_.end() ? nullptr : it->second.runtime.get();
}

void GroupTable::removeGroup(GroupId id) {
  const auto it = groups_.find(id);
  if (it == groups_.end()) return;
  const GroupRuntime* runtime = it->second.runtime.get();
  for (auto& peer : peers_) {
    std::erase_if(peer.groups, [&](const auto& entry) { return entry.first == runtime; });
    peer.next_group = 0;
  }
  {
    std::lock_guard lock(ids_mutex_);
    group_ids_.erase(id);
  }
  it->second.shared->endFastPath();
  {
    std::lock_guard lock(it->second.shared->mutex);
    it->second.shared->left = true;
    it->second.shared->changed.notify_all();
  }
  groups_.erase(it);
}

void GroupTable::onLost(PeerLink& peer, Reason reason, const std::string& detail, bool certain) {
  // A dying process can take long between closing its transport and its control connection. If its
  // death were ignored then, the coordinator would wait for its reply to a poll.
  const bool proves_death =
      certain && reason == Reason::dead && peer.down_reason == Reason::unreachable;
  if (peer.state == PeerLink::State::down && !proves_death) return;
  peer.markDown(reason, detail);
  for (auto& [group, joins] : pending_joins_) joins.erase(peer.id);
  std::erase_if(pending_joins_, [](const auto& entry) { return entry.second.empty(); });
  // A broken connection is no death: whoever is behind it may go on elsewhere.
  tellGroups(peer, certain ? reason : Reason::unreachable, detail);
  onConnectionChanged();
}

void GroupTable::tellGroups(const PeerLink& peer, Reason reason, const std::string& detail) {
  for (std::size_t i = 0; i < peer.groups.size(); ++i) {
    const auto [group, rank] = peer.groups[i];
    if (groups_.at(group->config().id).leaving) continue;  // it waits for that one no longer
    group->onGone(rank, reason, detail);
  }
}

void GroupTable::leave(GroupId id, bool for_next_view) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || it->second.leaving) return;
  GroupEntry& entry = it->second;
  GroupRuntime& group = *entry.runtime;
  group.abort("the group was destroyed");
  ContributorSet others;
  for (PeerLink& peer : peers_) {
    const auto rank = group.rankOf(peer.id);
    const bool there = rank && peer.state == PeerLink::State::up && peer.transport_open;
    if (!there || group.machine().members().gone(*rank)) continue;
    if (peer.mute != Time{} && peer.mute > peer.last_seen) continue;
    others.insert(*rank);
  }
  entry.leaving.emplace(context_.clock.now(), group.config().size, others);
  entry.for_next_view = for_next_view;
  goOnLeaving(id);
}

void GroupTable::goOnLeaving(GroupId id) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving || advanceLeaving(id)) return;
  context_.after(1ms, [this, id] { goOnLeaving(id); });
}

// Others may still wait for results that this rank reduced: it stays until they have them.
bool GroupTable::advanceLeaving(GroupId id) {
  GroupEntry& entry = groups_.at(id);
  const GroupRuntime& group = *entry.runtime;
  const Time now = context_.clock.now();
  for (PeerLink& peer : peers_) {
    const auto rank = group.rankOf(peer.id);
    if (!rank || !entry.leaving->waitsFor(*rank)) continue;
    if (peer.state != PeerLink::State::up || !peer.transport_open) {
      entry.leaving->onReleased(*rank);
      continue;
    }
    // A link may need some seconds to resume, or to empty a modem's queue.
    const Duration grace = peer.linked ? 3s + 4 * peer.rtt.least() : Duration{};
    const fault::Departure::Sight sight{group.flushed(*rank), peer.last_seen + grace, peer.got};
    const auto step = entry.leaving->look(now, *rank, sight);
    if (step == fault::Departure::Step::say_leave) sayLeave(peer, id, entry.for_next_view);
    if (!entry.leaving->waitsFor(*rank)) {
      peer.mute = now;
    } else if (now >= peer.pinged + TransportLog::kStall) {
      peer.pinged = now;
      peers_.ping(peer.id);
    }
  }
  if (!entry.leaving->over()) return false;
  for (PeerLink& peer : peers_) {
    const auto rank = group.rankOf(peer.id);
    if (!rank || peer.state != PeerLink::State::up || entry.leaving->told(*rank)) continue;
    sayLeave(peer, id, entry.for_next_view);
  }
  removeGroup(id);
  return true;
}

void GroupTable::hurryLeaving(GroupId id) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving) return;
  it->second.leaving->hurry();
  advanceLeaving(id);
}

void GroupTable::sayLeave(PeerLink& peer, GroupId id, bool for_next_view) {
  const Rank me = group(id)->config().rank;
  peers_.sendControl(peer.id,
                     ControlMessage{id, msg::Leave{me, for_next_view, peer.transport_log.given()}});
}

void GroupTable::sayLeave(GroupId id) {
  const GroupRuntime& group = *groups_.at(id).runtime;
  for (PeerLink& peer : peers_) {
    if (peer.state == PeerLink::State::up && group.rankOf(peer.id)) sayLeave(peer, id, false);
  }
}

void GroupTable::onLeave(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  const auto it = groups_.find(id);
  // Who leaves itself, or knows nothing of the group, waits for none of its data.
  if (it == groups_.end() || it->second.leaving) return hearLeave(peer, id, leave);
  if (!peer.leaves.add(id, leave)) return context_.count("rejected.control");
  hearLeaves(peer);
}

// Those whose data is here by now.
void GroupTable::hearLeaves(PeerLink& peer) {
  while (const auto due = peer.leaves.takeDue(peer.transport_log.messages())) {
    hearLeave(peer, due->first, due->second);
  }
  if (peer.said_goodbye && peer.leaves.empty()) {
    context_.after(kLinger, [this, id = peer.id] { endInGoodOrder(id); });
  }
}

// What ends the group there, the end of a job or a failed collective, may be about to do so here:
// then it is no news that somebody has left.
void GroupTable::hearLeave(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  peers_.sendControl(peer.id, ControlMessage{id, fault::answerTo(leave)});
  if (!groups_.contains(id)) return onLeftEarly(peer, id, leave);
  context_.after(kLinger, [this, id, from = peer.id, leave] {
    const auto it = groups_.find(id);
    if (it == groups_.end() || it->second.leaving) return;
    const auto rank = it->second.runtime->rankOf(from);
    if (rank) it->second.runtime->onControl(*rank, leave);
  });
}

// Left before this rank came to the group at all.
void GroupTable::onLeftEarly(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  const auto pending = pending_joins_.find(id);
  if (pending == pending_joins_.end()) return;
  const auto joined = pending->second.erase(peer.id);
  peer.early_joins -= static_cast<std::uint32_t>(joined);
  if (pending->second.empty()) pending_joins_.erase(pending);
  if (joined != 0 && leave.for_next_view) peer.went_on_from = id;
}

void GroupTable::onReleased(GroupId id, PeerId by) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving) return;
  if (const auto rank = it->second.runtime->rankOf(by)) it->second.leaving->onReleased(*rank);
  if (it->second.leaving->over()) advanceLeaving(id);
}

// It has heard that everything is here. If not, it has given this rank up, which was stopped or cut
// off: what it sent may lie in the kernel.
void GroupTable::onBye(PeerLink& peer) {
  peer.said_goodbye = true;
  context_.after(peer.leaves.empty() ? kLinger : kLastData,
                 [this, id = peer.id] { endInGoodOrder(id); });
}

void GroupTable::endInGoodOrder(PeerId id) {
  PeerLink& peer = peers_[id];
  if (peer.state == PeerLink::State::down) return;
  if (!peer.linked) context_.transport->disconnect(id, false);
  onLost(peer, Reason::left, "it shut down cleanly");
}

}  // namespace papilio::engine
