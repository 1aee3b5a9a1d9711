// Who leaves a group in good order, and who is left: fault/departure.hpp has the rules.
#include <algorithm>

#include "engine/engine_core.hpp"

namespace papilio::engine {

void EngineCore::leave(GroupId id, bool for_next_view) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || it->second.leaving) return;
  GroupEntry& entry = it->second;
  GroupRuntime& group = *entry.runtime;
  group.abort("the group was destroyed");
  ContributorSet others;
  for (PeerLink& peer : peers_) {
    const auto rank = group.rankOf(peer.id);
    const bool there = rank && peer.state == PeerLink::State::up && peer.lane_open;
    if (!there || group.machine().members().gone(*rank)) continue;
    if (peer.mute != Time{} && peer.mute > peer.last_seen) continue;
    others.insert(*rank);
  }
  entry.leaving.emplace(clock_.now(), group.config().size, others);
  entry.for_next_view = for_next_view;
  goOnLeaving(id);
}

void EngineCore::goOnLeaving(GroupId id) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving || advanceLeaving(id)) return;
  after(1ms, [this, id] { goOnLeaving(id); });
}

// Others may still wait for results that this rank reduced: it stays until they have them.
bool EngineCore::advanceLeaving(GroupId id) {
  GroupEntry& entry = groups_.at(id);
  const GroupRuntime& group = *entry.runtime;
  const Time now = clock_.now();
  for (PeerLink& peer : peers_) {
    const auto rank = group.rankOf(peer.id);
    if (!rank || !entry.leaving->waitsFor(*rank)) continue;
    if (peer.state != PeerLink::State::up || !peer.lane_open) {
      entry.leaving->onReleased(*rank);
      continue;
    }
    const fault::Departure::Sight sight{group.flushed(*rank), peer.last_seen, peer.got};
    const auto step = entry.leaving->look(now, *rank, sight);
    if (step == fault::Departure::Step::say_leave) sayLeave(peer, id, entry.for_next_view);
    if (!entry.leaving->waitsFor(*rank)) {
      peer.mute = now;
    } else if (now >= peer.pinged + LaneLog::kStall) {
      peer.pinged = now;
      ping(peer.id);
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

void EngineCore::hurryLeaving(GroupId id) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving) return;
  it->second.leaving->hurry();
  advanceLeaving(id);
}

void EngineCore::sayLeave(PeerLink& peer, GroupId id, bool for_next_view) {
  const Rank me = group(id)->config().rank;
  sendControl(peer.id, ControlMessage{id, msg::Leave{me, for_next_view, peer.lane.given()}});
}

void EngineCore::sayLeave(GroupId id) {
  const GroupRuntime& group = *groups_.at(id).runtime;
  for (PeerLink& peer : peers_) {
    if (peer.state == PeerLink::State::up && group.rankOf(peer.id)) sayLeave(peer, id, false);
  }
}

void EngineCore::onLeave(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  const auto it = groups_.find(id);
  // Who leaves itself, or knows nothing of the group, waits for none of its data.
  if (it == groups_.end() || it->second.leaving) return hearLeave(peer, id, leave);
  if (!peer.leaves.add(id, leave)) return count("rejected.control");
  hearLeaves(peer);
}

// Those whose data is here by now.
void EngineCore::hearLeaves(PeerLink& peer) {
  while (const auto due = peer.leaves.takeDue(peer.lane.messages())) {
    hearLeave(peer, due->first, due->second);
  }
  if (peer.said_goodbye && peer.leaves.empty()) {
    after(kLinger, [this, id = peer.id] { endInGoodOrder(id); });
  }
}

// What ends the group there, the end of a job or a failed collective, may be about to do so here:
// then it is no news that somebody has left.
void EngineCore::hearLeave(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  sendControl(peer.id, ControlMessage{id, fault::answerTo(leave)});
  if (!groups_.contains(id)) return onLeftEarly(peer, id, leave);
  after(kLinger, [this, id, from = peer.id, leave] {
    const auto it = groups_.find(id);
    if (it == groups_.end() || it->second.leaving) return;
    const auto rank = it->second.runtime->rankOf(from);
    if (rank) it->second.runtime->onControl(*rank, leave);
  });
}

// Left before this rank came to the group at all.
void EngineCore::onLeftEarly(PeerLink& peer, GroupId id, const msg::Leave& leave) {
  const auto pending = pending_joins_.find(id);
  if (pending == pending_joins_.end()) return;
  const auto joined = pending->second.erase(peer.id);
  peer.early_joins -= static_cast<std::uint32_t>(joined);
  if (pending->second.empty()) pending_joins_.erase(pending);
  if (joined != 0 && leave.for_next_view) peer.went_on_from = id;
}

void EngineCore::onReleased(GroupId id, PeerId by) {
  const auto it = groups_.find(id);
  if (it == groups_.end() || !it->second.leaving) return;
  if (const auto rank = it->second.runtime->rankOf(by)) it->second.leaving->onReleased(*rank);
  if (it->second.leaving->over()) advanceLeaving(id);
}

// It has heard that everything is here. If not, it has given this rank up, which was stopped or cut
// off: what it sent may lie in the kernel.
void EngineCore::onBye(PeerLink& peer) {
  peer.said_goodbye = true;
  after(peer.leaves.empty() ? kLinger : kLastData, [this, id = peer.id] { endInGoodOrder(id); });
}

void EngineCore::endInGoodOrder(PeerId id) {
  PeerLink& peer = peers_[id.value];
  if (peer.state == PeerLink::State::down) return;
  transport_->disconnect(id, false);
  onLost(peer, Reason::left, "it shut down in good order");
}

}  // namespace papilio::engine
