#include "control/link/linked_peers.hpp"

#include "control/ping.hpp"
#include "core/control_message.hpp"
#include "core/layout.hpp"

namespace papilio::control {

namespace {

constexpr std::uint64_t kMostControlBytes = 1 << 20;  // retained for a peer that does not answer
constexpr std::size_t kWorthPacing = 4096;            // smaller payloads leave the pace as it is

bool sendBounded(Link& link, Kind kind, ByteView body) {
  if (link.ended() || link.control().state().retainedBytes() > kMostControlBytes) return false;
  link.control().send(kind, {body});
  return true;
}

}  // namespace

void LinkedPeers::bind(engine::PeerId peer, Link& link) {
  links_[peer] = &link;
  peers_[&link] = {peer};
}

void LinkedPeers::forget(const Link& link) {
  if (const auto peer = peers_.extract(&link)) {
    links_.erase(peer.mapped().id);
    observer_.onPeerForgotten(peer.mapped().id);
  }
}

Link* LinkedPeers::find(engine::PeerId peer) const {
  const auto found = links_.find(peer);
  return found == links_.end() ? nullptr : found->second;
}

LinkedPeers::Peer* LinkedPeers::peerOf(const Link& link) {
  const auto found = peers_.find(&link);
  return found == peers_.end() ? nullptr : &found->second;
}

void LinkedPeers::clear() {
  peers_.clear();
  arrived_.clear();
}

bool LinkedPeers::sendFrame(engine::PeerId peer, ByteView frame) const {
  Link* link = find(peer);
  return link != nullptr && link->member() && sendBounded(*link, Kind::data, frame);
}

void LinkedPeers::ping(engine::PeerId peer, const engine::TransportNote& note) {
  Link& link = *links_.at(peer);
  Peer* known = peerOf(link);
  if (known == nullptr || known->pinged) return;
  const Ping ping{realTime().time_since_epoch().count(), note.quiet.count(), note.messages};
  if (sendBounded(link, Kind::ping, bytesOfValue(ping))) known->pinged = ping.sent_ns;
}

void LinkedPeers::onUp(const Link& link, const engine::PeerHello& hello) {
  if (const Peer* peer = peerOf(link)) observer_.onPeerUp(peer->id, hello);
}

void LinkedPeers::onEnded(const Link& link, engine::DownCause cause) {
  if (const Peer* peer = peerOf(link)) observer_.onPeerDown(peer->id, cause, link.why());
}

void LinkedPeers::onMessage(Link& link, Kind kind, ByteView body) {
  Peer* peer = peerOf(link);
  if (peer == nullptr) return;
  if (kind == Kind::tensor) {
    arrived_.emplace_back(peer->id, tls::Bytes(body.begin(), body.end()));
  } else if (kind == Kind::data) {
    if (body.size() <= kMaxControlBytes) observer_.onFrame(peer->id, body);
  } else if (const auto ping = takeValue<Ping>(body); ping && kind == Kind::ping) {
    sendBounded(link, Kind::pong, bytesOfValue(*ping));
    observer_.onPing(peer->id, {ping->messages, Duration(ping->quiet_ns)});
  } else if (ping && kind == Kind::pong && peer->pinged == ping->sent_ns) {
    peer->pinged.reset();
    const Duration took = realTime().time_since_epoch() - Duration(ping->sent_ns);
    link.onRoundTrip(took);
    observer_.onPong(peer->id, took);
  }
}

void LinkedPeers::onRoom(Link& link) {
  Peer* peer = peerOf(link);
  if (peer != nullptr && link.data().hasRoom() && std::exchange(peer->waits_for_room, false)) {
    observer_.onLinkRoom(peer->id);
  }
}

bool LinkedPeers::hasRoom(engine::PeerId peer) {
  Link* link = find(peer);
  Peer* known = link == nullptr ? nullptr : peerOf(*link);
  if (known == nullptr || link->ended()) return false;
  known->waits_for_room = !link->data().hasRoom();
  return !known->waits_for_room;
}

// The payload comes first, so that the receiver's copy of it is aligned for the kernels.
void LinkedPeers::send(engine::PeerId peer, ByteView header, ByteView payload, double pace) {
  Channel& channel = links_.at(peer)->data();
  if (payload.size() >= kWorthPacing) channel.pace(pace);
  const auto size = static_cast<std::uint32_t>(payload.size());
  channel.send(Kind::tensor, {payload, header, bytesOfValue(size)});
}

bool LinkedPeers::deliver() {
  const bool any = !arrived_.empty();
  while (!arrived_.empty()) {
    const auto [peer, bytes] = std::move(arrived_.front());
    arrived_.pop_front();
    const ByteView all(bytes);
    ByteView trailer = all.last(std::min(all.size(), sizeof(std::uint32_t)));
    const ByteView message = all.first(all.size() - trailer.size());
    const auto size = takeValue<std::uint32_t>(trailer);
    if (!size || *size > std::min<std::size_t>(message.size(), kMaxChunkBytes)) continue;
    observer_.onLinkMessage(peer, message.subspan(*size), message.first(*size));
  }
  return any;
}

std::string LinkedPeers::name(engine::PeerId peer) const {
  const Link* link = find(peer);
  return link != nullptr && link->info().relayed ? "tls relayed" : "tls";
}

}  // namespace papilio::control
