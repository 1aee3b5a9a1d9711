#include "engine/peers/peer_table.hpp"

namespace papilio::engine {

namespace {

// Says no more than that a rank has come: the other side can read it when its own rank comes.
bool saysWhoCame(const ControlBody& body) {
  return std::holds_alternative<msg::Enter>(body) || std::holds_alternative<msg::Offer>(body);
}

}  // namespace

PeerTable::PeerTable(EngineContext& context) : context_(context) {
  freed_.id = PeerId{kNoPeer.value - 1};  // no rank has it, not even one without a peer
  freed_.linked = true;
  freed_.markDown(Reason::unreachable, "its link has ended");
}

PeerId PeerTable::peerFor(const std::string& record) {
  const auto [it, fresh] =
      peer_by_record_.try_emplace(record, PeerId{static_cast<std::uint32_t>(by_id_.size())});
  if (!fresh) return it->second;
  PeerLink& peer = peers_.emplace_back();
  by_id_.push_back(&peer);
  peer.id = it->second;
  peer.record = record;
  try {
    context_.control->connect(peer.id, record, kConnectLimit);
    LinkTransport* links = context_.control->links();
    peer.linked = links != nullptr && links->carries(peer.id);
    if (peer.linked) context_.links = links;
  } catch (const std::exception& error) {
    peer.markDown(Reason::unreachable, error.what());
  }
  return peer.id;
}

bool PeerTable::isUp(const std::string& record) const {
  const auto known = peer_by_record_.find(record);
  return known != peer_by_record_.end() && (*this)[known->second].state == PeerLink::State::up;
}

void PeerTable::forget(PeerId id) {
  (*this)[id].forgotten = true;
  std::erase_if(peers_, [this](const PeerLink& peer) {
    if (!peer.forgotten || peer.state != PeerLink::State::down || !peer.groups.empty()) {
      return false;
    }
    by_id_[peer.id.value] = &freed_;
    peer_by_record_.erase(peer.record);
    return true;
  });
}

void PeerTable::clear() {
  std::ranges::fill(by_id_, &freed_);
  peers_.clear();
}

std::pair<std::size_t, std::size_t> PeerTable::reachable(
    const std::vector<std::string>& records) const {
  std::pair<std::size_t, std::size_t> out;
  for (const auto& record : records) {
    const auto known = peer_by_record_.find(record);
    if (known == peer_by_record_.end()) continue;
    const auto state = (*this)[known->second].state;
    out.first += state == PeerLink::State::up ? 1 : 0;
    out.second += state != PeerLink::State::down ? 1 : 0;
  }
  return out;
}

void PeerTable::sendControl(PeerId to, const ControlMessage& message) {
  if (to == kNoPeer) return;
  PeerLink& peer = (*this)[to];
  const auto bytes = encode(message);
  const bool urgent = !saysWhoCame(message.body);
  if (peer.transport_open &&
      context_.transport->sendFrame(to, peer.frames.frame(bytes, Way::transport), urgent)) {
    context_.count("control.frames_by_lane");
    peer.frames.onSent(Way::transport);
  } else if (context_.control->send(to, peer.frames.frame(bytes, Way::connection))) {
    context_.count("control.frames_by_connection");
    peer.frames.onSent(Way::connection);
  }
}

void PeerTable::ping(PeerId to) {
  if (to == kNoPeer) return;
  context_.control->ping(
      to, {(*this)[to].transport_log.messages(), context_.clock.now() - context_.moved});
}

void PeerTable::openSocket(PeerId to, std::uint64_t key, std::promise<Descriptor> promise) {
  if (to == kNoPeer) return;
  PeerLink& peer = (*this)[to];
  if (peer.linked || peer.state == PeerLink::State::down) return;
  const bool waits = peer.sockets.request(context_.clock.now(), key, std::move(promise));
  // Receiver::onPeerUp() dials for a peer that is still connecting.
  if (waits && peer.state == PeerLink::State::up) context_.control->openStream(to, key);
}

std::vector<PeerInfo> PeerTable::peersOf(const GroupRuntime& group) const {
  std::vector<PeerInfo> out;
  const auto& members = group.machine().members();
  for (std::uint32_t r = 0; r < group.config().size; ++r) {
    PeerInfo info;
    info.rank = Rank{r};
    info.state = members.state(Rank{r});
    info.norm = group.norms().of(Rank{r});
    if (Rank{r} == group.config().rank) {
      info.incarnation = context_.incarnation;
      info.transport = "self";
      info.lag = members.at(Rank{r}).lag;
      out.push_back(std::move(info));
      continue;
    }
    if (group.peerOf(Rank{r}) == kNoPeer) {
      info.transport = "none";
      info.last_seen = -1.0;
      out.push_back(std::move(info));
      continue;
    }
    const PeerLink& peer = (*this)[group.peerOf(Rank{r})];
    info.incarnation = peer.hello.incarnation;
    info.transport = peer.transport_open ? context_.transport->transportName(peer.id) : "none";
    if (peer.transport_open && peer.linked) info.transport = context_.links->name(peer.id);
    info.address = peer.hello.address;
    info.rtt = toSeconds(peer.rtt.least());
    info.goodput = peer.goodput.bytesPerSecond();
    info.lag = members.at(Rank{r}).lag;
    info.last_seen =
        peer.last_seen == Time{} ? -1.0 : toSeconds(context_.clock.now() - peer.last_seen);
    out.push_back(std::move(info));
  }
  return out;
}

}  // namespace papilio::engine
