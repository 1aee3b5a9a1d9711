#include "engine/peers/send_scheduler.hpp"

namespace papilio::engine {

void SendScheduler::schedule(PeerId to) {
  if (to == kNoPeer) return;
  PeerLink& peer = peers_[to];
  if (peer.dirty || peer.starved || !peer.transport_open) return;
  peer.dirty = true;
  dirty_.push_back(to);
}

void SendScheduler::pumpDirty() { pumpAll(dirty_, &PeerLink::dirty, false); }

// One more message to each peer for which one is ready ahead of its time. False: there is none.
bool SendScheduler::sendAhead() { return pumpAll(ahead_, &PeerLink::ahead, true); }

// pump() may list peers again; those wait for the next step, after progress.
bool SendScheduler::pumpAll(std::vector<PeerId>& list, bool PeerLink::* listed, bool idle) {
  if (list.empty() || std::exchange(pumping_, true)) return false;
  pumped_.swap(list);
  for (const PeerId id : pumped_) {
    peers_[id].*listed = false;
    pump(peers_[id], idle);
  }
  pumped_.clear();
  pumping_ = false;
  return true;
}

// Peers that take nothing (frozen ones) must not hold all the staging memory.
std::uint64_t SendScheduler::windowOf(const PeerLink& peer) const {
  return std::min<std::uint64_t>(
      context_.transport->window(peer.id),
      EngineContext::kStagingBudget / std::max<std::size_t>(peers_.size(), 1));
}

void SendScheduler::pump(PeerLink& peer, bool idle) {
  if (peer.linked) {
    while (peer.transport_open && context_.links->hasRoom(peer.id) && sendOne(peer, true)) {
    }
    return;
  }
  const std::uint64_t window = peer.transport_open ? windowOf(peer) : 0;
  while (peer.transport_open && peer.in_flight < kWindowMessages && peer.in_flight_bytes < window) {
    if (!sendOne(peer, std::exchange(idle, false))) return;
  }
}

bool SendScheduler::sendOne(PeerLink& peer, bool idle) {
  bool starved = false;
  for (std::size_t tried = 0; tried < peer.groups.size(); ++tried) {
    const auto [group, rank] = peer.groups[peer.next_group % peer.groups.size()];
    ++peer.next_group;
    Outgoing message;
    const Produced what = group->produce(rank, message, idle);
    if (what == Produced::when_idle && !std::exchange(peer.ahead, true)) ahead_.push_back(peer.id);
    starved = starved || what == Produced::no_memory;
    if (what == Produced::message) {
      dispatch(peer, std::move(message));
      group->onPosted();
      return true;
    }
  }
  if (starved) {
    peer.starved = true;
    starved_.push_back(peer.id);
  }
  return false;
}

void SendScheduler::dispatch(PeerLink& peer, Outgoing message) {
  if (free_slots_.empty()) {
    free_slots_.push_back(slots_.size());
    slots_.emplace_back();
  }
  const SendToken token = free_slots_.back();
  free_slots_.pop_back();
  Slot& slot = slots_[token];
  slot.message = std::move(message);
  slot.peer = peer.id;
  const std::size_t bytes = slot.message.payload ? slot.message.payload.size() : 0;
  ++peer.in_flight;
  peer.in_flight_bytes += bytes;
  context_.count("bytes.sent", static_cast<double>(bytes));
  peer.transport_log.onSent(context_.clock.now(), slot.message.header);
  const auto header = slot.message.header.view();
  const auto payload = bytes != 0 ? slot.message.payload.view() : std::span<const std::byte>{};
  if (peer.linked) {
    context_.count("bytes.tls.sent", static_cast<double>(bytes));
    context_.links->send(peer.id, header, payload, slot.message.pace);
    return onSendDone(token, true);
  }
  if (context_.transport->send(peer.id, header, payload, token)) return;
  // The transport is broken, and reports that with onPeerError.
  --peer.in_flight;
  peer.in_flight_bytes -= bytes;
  peer.transport_open = false;
  slot.message.payload = {};
  free_slots_.push_back(token);
}

void SendScheduler::onSendQueued(SendToken token) {
  context_.moved = context_.clock.now();
  if (const BlockRef& payload = slots_[token].message.payload) context_.pool.unstage(payload);
  makeRoom(slots_[token]);
}

void SendScheduler::onSendDone(SendToken token, bool delivered) {
  Slot& slot = slots_[token];
  makeRoom(slot);
  if (delivered) {
    context_.moved = context_.clock.now();
  } else {
    context_.count("sends_failed");
    BlockPool::retire(slot.message.payload);
  }
  slot.message.payload = {};
  free_slots_.push_back(token);
}

// For the next message to that peer, and for those who lack memory.
void SendScheduler::makeRoom(Slot& slot) {
  if (slot.peer != kNoPeer) {
    PeerLink& peer = peers_[slot.peer];
    --peer.in_flight;
    peer.in_flight_bytes -= slot.message.payload ? slot.message.payload.size() : 0;
  }
  schedule(std::exchange(slot.peer, kNoPeer));
  for (const PeerId waiting : starved_) {
    peers_[waiting].starved = false;
    schedule(waiting);
  }
  starved_.clear();
}

void SendScheduler::resetWindow(PeerLink& peer) {
  for (Slot& slot : slots_) {
    if (slot.peer == peer.id) slot.peer = kNoPeer;
  }
  peer.in_flight = 0;
  peer.in_flight_bytes = 0;
}

void SendScheduler::releasePayloads() {
  for (auto& slot : slots_) slot.message.payload = {};
}

}  // namespace papilio::engine
