#include "engine/peers/receiver.hpp"

namespace papilio::engine {

const char* name(DownCause cause) {
  switch (cause) {
    case DownCause::bye: return "said goodbye";
    case DownCause::process_exit: return "process ended";
    case DownCause::connection_closed: return "connection closed";
    case DownCause::connection_reset: return "connection reset";
    case DownCause::unreachable: return "unreachable";
    case DownCause::rejected: return "rejected";
  }
  return "unknown";
}

void Receiver::onMessage(PeerId from, std::span<const std::byte> bytes,
                         std::span<const std::byte> payload) {
  DataHeader header;
  PeerLink& peer = peers_[from];
  GroupRuntime* found = addressee(peer, bytes, payload.size(), header);
  if (found != nullptr) found->receive(header, payload);
  if (passing_) context_.pool.bringHome(std::move(passing_));
  sends_.pumpDirty();  // now: its sender would stand idle while the messages behind it are handled
  if (!peer.leaves.empty()) groups_.hearLeaves(peer);
}

// nullptr: it is for nobody, or not from whom it says.
GroupRuntime* Receiver::addressee(PeerLink& peer, std::span<const std::byte> bytes,
                                  std::size_t payload_bytes, DataHeader& header) {
  peer.last_seen = context_.clock.now();
  peer.transport_log.onReceived();
  context_.moved = context_.clock.now();
  context_.count("bytes.received", static_cast<double>(payload_bytes));
  const auto reject = [this](const char* why) -> GroupRuntime* {
    context_.count(why);
    return nullptr;
  };
  const ParseError error = parse(bytes, header);
  if (error != ParseError::none || header.payload_bytes != payload_bytes) {
    return reject("rejected.header");
  }
  peer.goodput.onReceived(context_.clock.now(), header.seq, payload_bytes, context_.emptied);
  GroupRuntime* found = groups_.group(header.group);
  if (found == nullptr) return reject("rejected.unknown_group");
  const auto& config = found->config();
  const bool genuine = header.src.value < config.size && header.src != config.rank &&
                       found->peerOf(header.src) == peer.id &&
                       header.incarnation == peer.hello.incarnation;
  return genuine ? found : reject("rejected.identity");
}

void Receiver::onRoute(ProcessId process, const Route& route, PeerHello& own) {
  own.data_address = context_.transport->setRoute(process, route);
}

void Receiver::onPeerUp(PeerId id, const PeerHello& hello) {
  PeerLink& peer = peers_[id];
  peer.state = PeerLink::State::up;
  peer.hello = hello;
  peer.last_seen = context_.clock.now();
  peer.transport_open = true;
  if (!peer.linked) context_.transport->connect(id, hello.process, hello.data_address);
  groups_.onPeerUp(peer);
  for (const std::uint64_t key : peer.sockets.requestedKeys())
    context_.control->openStream(id, key);
}

void Receiver::onStream(PeerId id, std::uint64_t key, Descriptor&& socket, bool dialed) {
  if (key == kTransportStream)
    return context_.transport->adoptStream(id, std::move(socket), dialed);
  PeerLink& peer = peers_[id];
  if (peer.state == PeerLink::State::up)
    peer.sockets.onSocket(context_.clock.now(), key, std::move(socket));
}

void Receiver::onPeerDown(PeerId id, DownCause cause, const std::string& detail) {
  PeerLink& peer = peers_[id];
  const std::string evidence = std::string(name(cause)) + (detail.empty() ? "" : ", " + detail);
  if (cause == DownCause::bye) return groups_.onBye(peer);
  const bool unreachable = cause == DownCause::unreachable || cause == DownCause::rejected;
  if (!peer.linked) context_.transport->disconnect(id, cause == DownCause::process_exit);
  groups_.onLost(peer, unreachable ? Reason::unreachable : Reason::dead, evidence,
                 cause != DownCause::connection_reset);
}

// Its groups go on as if the connections had broken. But these stay, for a later view.
void Receiver::checkWay(const PeerLink& peer) {
  const bool news = std::ranges::any_of(peer.groups, [](const auto& entry) {
    return !entry.first->machine().members().gone(entry.second);
  });
  if (!news) return;
  Duration limit = kHostSilence;
  for (const auto& [group, rank] : peer.groups) {
    if (peer.linked) limit = std::max(limit, group->config().options.patience);
  }
  if (context_.control->hostSilence(peer.id) < limit) return;
  const std::string time = std::to_string(limit / 1s) + " s";
  groups_.tellGroups(peer, Reason::unreachable,
                     peer.linked
                         ? "no connection for " + time + ": " + context_.links->trouble(peer.id)
                         : "its host has acknowledged nothing for " + time);
}

void Receiver::onPeerError(PeerId id, const std::string& why) {
  PeerLink& peer = peers_[id];
  peer.transport_open = false;
  if (peer.state != PeerLink::State::up) return;
  onTransportBroke(id, why);
}

// The control connection usually reports the reason a moment later. On a busy machine, the end of
// the process may be visible for longer than that before any thread looks. After a goodbye, a
// closed transport delivers nothing more.
void Receiver::onTransportBroke(PeerId id, const std::string& why) {
  context_.after(GroupTable::kLinger, [this, id, why] {
    PeerLink& peer = peers_[id];
    if (peer.state != PeerLink::State::up) return;
    if (peer.said_goodbye) return groups_.endInGoodOrder(id);
    if (context_.control->endUnheard(id)) return onTransportBroke(id, why);
    groups_.onLost(peer, Reason::unreachable, "its data connection failed: " + why);
  });
}

void Receiver::onFrame(PeerId from, std::span<const std::byte> frame) {
  // The transport has the frames for which the queued ones are waiting.
  const auto& frames = peers_[from].frames;
  for (int i = 0; i < 8 && frames.full(Way::connection) && context_.transport->progress() > 0;
       ++i) {
  }
  takeFrame(peers_[from], frame, Way::connection);
}

void Receiver::onTransportFrame(PeerId from, std::span<const std::byte> frame) {
  takeFrame(peers_[from], frame, Way::transport);
}

void Receiver::takeFrame(PeerLink& peer, std::span<const std::byte> frame, Way way) {
  peer.last_seen = context_.clock.now();
  const auto taken = peer.frames.take(frame, way, [&](std::span<const std::byte> message) {
    groups_.controlMessage(peer, message);
  });
  if (taken == FrameOrder::Taken::yes) return;
  context_.count("rejected.control");
  if (taken == FrameOrder::Taken::malformed) return;
  context_.after(Duration::zero(), [this, id = peer.id] {
    groups_.onLost(peers_[id], Reason::unreachable, "some of its control messages were lost");
  });
}

// The peer may be about to call this rank late, while its data lies in a connection that stands
// still. It goes another way. Not as long as either of the two moves anything else: then its link
// is a slow one that others use as well, and repeats would only make it slower.
void Receiver::onPing(PeerId id, const TransportNote& theirs) {
  PeerLink& peer = peers_[id];
  peer.last_seen = context_.clock.now();
  peer.got = theirs.messages;
  if (peer.linked) return;  // a link replaces a stalled connection itself
  if (!peer.transport_open || context_.clock.now() - context_.moved < TransportLog::kStall) return;
  const auto lacking = peer.transport_log.lacking(context_.clock.now(), theirs);
  if (lacking.empty() || !context_.transport->detour(id)) return;
  peer.transport_log.onDetoured(theirs);
  context_.count("lane_detours");
  const std::string who =
      peer.groups.empty() ? "" : "rank " + std::to_string(peer.groups.front().second.value) + ", ";
  log_(LogLevel::info, "papilio: the data connection to " + who + peer.hello.host + " at " +
                           peer.hello.address + " has stalled although the peer responds; " +
                           std::to_string(lacking.size()) +
                           " messages are rerouted; check the network for packet loss");
  sends_.resetWindow(peer);
  for (const EncodedHeader& bytes : lacking) {
    DataHeader header;
    if (parse(bytes.view(), header) != ParseError::none) continue;
    GroupRuntime* found = groups_.group(header.group);
    const auto rank = found != nullptr ? found->rankOf(id) : std::nullopt;
    if (rank) found->collectives().sender().queueAgain(*rank, header);
  }
}

void Receiver::onPong(PeerId id, Duration rtt) {
  PeerLink& peer = peers_[id];
  peer.last_seen = context_.clock.now();
  peer.rtt.add(rtt);
  for (const auto& [group, rank] : peer.groups)
    group->collectives().tell<&fault::Machine::onHeard>(rank);
}

// A payload that the transport cannot hold is valid until onMessage() returns. That suffices for
// the last contribution to a chunk, which is summed at once.
BlockRef Receiver::borrow(std::span<const std::byte> payload) {
  auto hold = context_.transport->hold(payload);
  if (!hold) return passing_ = context_.pool.refer(payload, nullptr);
  context_.count("payloads_held");
  return context_.pool.borrow(payload, std::move(hold), context_.clock.now());
}

// Each of them every second; at once when something is waited for and nothing comes: it may lie in
// a connection that stands still, and the ping tells its sender (transport_log.hpp).
void Receiver::pingPeers(Time now, bool quiet) {
  const bool misses = !quiet && now - context_.moved >= TransportLog::kStall;
  next_ping_ = (quiet || misses ? now : context_.moved) + TransportLog::kStall;
  for (PeerLink& peer : peers_) {
    peer.sockets.dropExpired(now);
    if (peer.linked && peer.state == PeerLink::State::connecting) checkWay(peer);
    if (peer.state != PeerLink::State::up) continue;
    // One that leaves goes by what this rank says that it has got.
    if (!misses && peer.leaves.empty() && now < peer.pinged + kPingEvery) continue;
    peer.pinged = now;
    peers_.ping(peer.id);
    if (now - peer.last_seen > 2 * kPingEvery) checkWay(peer);
  }
}

}  // namespace papilio::engine
