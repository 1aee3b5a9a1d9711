// Connections before they belong to a peer: TLS handshake, hello, parking.
#include <algorithm>

#include "control/asio_control_plane.hpp"
#include "control/reach.hpp"
#include "control/stream_call.hpp"
#include "core/control_message.hpp"
#include "core/hash.hpp"

namespace papilio::control {

void AsioControlPlane::admit(ConnectionPtr connection) {
  if (!closing_ && makeRoom()) return begin(std::move(connection), Role::listener, std::nullopt, 0);
  ++counters_.rejected_garbage;
  connection->close();
}

void AsioControlPlane::begin(ConnectionPtr connection, Role role, std::optional<PeerId> dialed,
                             std::size_t way) {
  const PendingId id = ++last_pending_;
  Pending& pending =
      pending_
          .try_emplace(id, Pending{id, connection, Timer(io_), role, dialed, way, false, false, {}})
          .first->second;
  const Duration limit = dialed ? peers_.at(*dialed).handshake_limit : config_.handshake_timeout;
  expireAt(pending, limit, "the handshake took too long");
  connection->start(
      [this, id](Kind kind, std::span<const std::byte> body) {
        if (Pending* found = find(id)) onPendingFrame(*found, kind, body);
      },
      [this, id](std::error_code error, bool broken_rules) {
        if (Pending* found = find(id)) onPendingEnd(*found, error, broken_rules);
      });
  connection->secure(tls_, role);
}

void AsioControlPlane::onPendingEnd(Pending& pending, std::error_code error, bool broken_rules) {
  if (pending.connection->session().foreign()) {
    if (pending.dialed) peers_.at(*pending.dialed).refused = true;
    return reject(pending, counters_.rejected_secret, "wrong job secret");
  }
  // A member hangs up here if another of its calls was faster.
  if (pending.secured && !pending.dialed && !pending.authenticated && !broken_rules) {
    pending_.erase(pending.id);
    return;
  }
  // An overloaded peer hangs up on slow or duplicate handshakes, although it is reachable. Another
  // program at that address would hang up for ever, so the time is renewed only a few times.
  constexpr int kMostRenewals = 3;
  if (pending.dialed) {
    Peer& peer = peers_.at(*pending.dialed);
    if (!closing_ && ++peer.hang_ups <= kMostRenewals) expectAnswer(peer);
  }
  reject(pending, counters_.rejected_garbage,
         broken_rules ? "it sent no valid frame" : "connection ended: " + error.message());
}

void AsioControlPlane::expireAt(Pending& pending, Duration limit, const char* why) {
  pending.timer.expires_after(limit);
  pending.timer.async_wait(
      drive_lock_.guarding([this, id = pending.id, why](std::error_code error) {
        Pending* found = find(id);
        if (error || found == nullptr) return;
        // Set anew after this handler was queued?
        if (found->timer.expiry() > std::chrono::steady_clock::now()) return;
        onExpired(*found, why);
      }));
}

// A handshake that is discarded must be repeated, which adds to the load that made it slow.
void AsioControlPlane::onExpired(Pending& pending, const char* why) {
  constexpr int kExtension = 11;  // times handshake_timeout
  if (pending.dialed) {
    // A system that takes calls for a process that does not answer: it may be stopped.
    Peer& peer = peers_.at(*pending.dialed);
    peer.handshake_limit = std::min(2 * peer.handshake_limit, peer.connect_limit);
    expectAnswer(peer);
  } else if (!pending.authenticated && !pending.extended && pending.connection->bytesRead() > 0) {
    pending.extended = true;
    return expireAt(pending, kExtension * config_.handshake_timeout, why);
  }
  reject(pending, counters_.rejected_timeout, why);
}

AsioControlPlane::Pending* AsioControlPlane::find(PendingId id) {
  const auto it = pending_.find(id);
  return it == pending_.end() ? nullptr : &it->second;
}

// One that this side began.
AsioControlPlane::Pending* AsioControlPlane::handshakeWith(const Peer& peer) {
  for (auto& [id, pending] : pending_) {
    if (pending.dialed == peer.id) return &pending;
  }
  return nullptr;
}

AsioControlPlane::Pending* AsioControlPlane::parked(ProcessId process) {
  for (auto& [id, pending] : pending_) {
    if (pending.authenticated && pending.hello.process == process) return &pending;
  }
  return nullptr;
}

void AsioControlPlane::onPendingFrame(Pending& pending, Kind kind,
                                      std::span<const std::byte> body) {
  const bool for_links = kind == Kind::link_hello || kind == Kind::forward || kind == Kind::pick_up;
  if (kind == Kind::secured) {
    onSecured(pending);
  } else if (kind == Kind::hello && !pending.authenticated) {
    gotHello(pending, body);
  } else if (kind == Kind::stream && !pending.dialed) {
    gotStream(pending, body);
  } else if ((for_links || kind == Kind::client) && !pending.dialed) {
    const ConnectionPtr connection = pending.connection;
    pending_.erase(pending.id);
    for_links ? links_.answer(connection, kind, body) : clients_.answer(connection, body);
  } else {
    reject(pending, counters_.rejected_garbage, "it broke the order of the handshake");
  }
}

void AsioControlPlane::onSecured(Pending& pending) {
  pending.secured = true;
  if (pending.role != Role::dialer) return;
  sayHello(pending);
  // The listener may need seconds to open a UCX context. It adopts the connection when it replies,
  // so it would take a hang-up before then for the death of this process.
  expireAt(pending, config_.parking_time, "the handshake took too long");
}

// Data follows the control connection, whose addresses are known to work. Only a peer that this
// process dialed, or one that has proved to know the secret, gets this far.
engine::PeerHello AsioControlPlane::helloOver(Pending& pending) {
  const Peer* dialed = pending.dialed ? &peers_.at(*pending.dialed) : nullptr;
  LocalAddress local;
  if ((dialed != nullptr ? dialed->network : pending.hello.network) != own_.network) {
    std::error_code closed;
    const auto text = [](const Endpoint& end) { return unmapped(end.address()).to_string(); };
    const auto& socket = pending.connection->socket();
    local = dataAddress(config_.outward, text(socket.local_endpoint(closed)),
                        addressTowards(text(socket.remote_endpoint(closed))));
  }
  engine::PeerHello own = config_.self;
  observer_.onRoute(dialed != nullptr ? dialed->process : pending.hello.process,
                    {deviceOf(local), local.address}, own);
  return own;
}

void AsioControlPlane::sayHello(Pending& pending) {
  pending.connection->send(Kind::hello, encodeHello(helloOver(pending)));
}

// Answering such a hello would open UCX's port towards the caller.
bool AsioControlPlane::needsLink(const PeerHello& hello) const {
  return usesLink(own_, {{}, hello.process, hashBytes(hello.host_id), hello.network});
}

// Whoever was called answers only who has proved to know the secret. Both sides may have called
// each other at the same time. The lower process id decides which connection it is to be: it never
// has two under way on which it has said hello, and the other one takes that on which it hears it.
void AsioControlPlane::gotHello(Pending& pending, std::span<const std::byte> body) {
  const bool dialer = pending.role == Role::dialer;
  auto hello = parseHello(body);
  if (!hello || needsLink(*hello)) {
    reject(pending, counters_.rejected_garbage, "its hello is malformed");
    return;
  }
  pending.hello = std::move(*hello);
  Peer* peer = byProcess(pending.hello.process);
  if (pending.dialed && (peer == nullptr || peer->id != *pending.dialed)) {
    reject(pending, counters_.rejected_garbage, "another process answers at that address");
    return;
  }
  if (peer != nullptr && peer->state != Peer::State::connecting) {
    reject(pending, counters_.rejected_duplicate, "that process is connected already");
    return;
  }
  if (!dialer && peer != nullptr && config_.self.process < peer->process) {
    const Pending* mine = handshakeWith(*peer);
    if (mine != nullptr && mine->secured) {
      reject(pending, counters_.rejected_duplicate, "already connecting to that process");
      return;
    }
  }
  if (!dialer) sayHello(pending);
  if (peer == nullptr) {
    park(pending);
  } else {
    adopt(*peer, pending);
  }
}

void AsioControlPlane::gotStream(Pending& pending, std::span<const std::byte> body) {
  const auto frame = takeValue<StreamFrame>(body);
  const Peer* peer = frame ? byProcess(ProcessId{frame->process}) : nullptr;
  if (peer == nullptr || !isOf(*peer, *pending.connection)) {
    return reject(pending, counters_.rejected_garbage, "it has no control connection");
  }
  engine::Descriptor socket = pending.connection->releaseSocket();
  pending_.erase(pending.id);
  if (frame->key != engine::kTransportStream && !acceptStream(socket)) return;
  observer_.onStream(peer->id, frame->key, std::move(socket), false);
}

// Known to the job, not yet to this process: it waits for connect(). Its side is up already and may
// send; that stays unread until then.
void AsioControlPlane::park(Pending& pending) {
  if (Pending* older = parked(pending.hello.process)) {
    reject(*older, counters_.rejected_duplicate, "that process reconnected");
  }
  const auto waiting = std::count_if(pending_.begin(), pending_.end(),
                                     [](const auto& entry) { return entry.second.authenticated; });
  if (static_cast<std::size_t>(waiting) >= kMaxParked) {
    reject(pending, counters_.rejected_garbage, "too many processes wait for their group");
    return;
  }
  pending.authenticated = true;
  pending.connection->pause();
  expireAt(pending, config_.parking_time, "it belongs to no group of this process");
}

void AsioControlPlane::takeParked(Peer& peer) {
  Pending* pending = parked(peer.process);
  if (pending == nullptr || closing_ || peer.state != Peer::State::connecting) return;
  adopt(peer, *pending);
}

void AsioControlPlane::reject(Pending& pending, std::uint64_t& counter, const std::string& why) {
  const auto dialed = pending.dialed;
  const auto way = pending.way;
  pending.connection->close();
  pending_.erase(pending.id);
  if (closing_) return;
  if (dialed) {
    ledNowhere(peers_.at(*dialed), way, why);
    return;
  }
  ++counter;
  note("refused a connection: " + why);
}

// A call of a peer cannot be told from a stranger's connection before its handshake has ended.
std::size_t AsioControlPlane::pendingLimit() const {
  const auto callers = std::ranges::count_if(peers_, [](const auto& entry) {
    return entry.second.state != Peer::State::down && !entry.second.dialed;
  });
  return kMaxPending + kPendingPerCaller * static_cast<std::size_t>(callers);
}

// Callers that said nothing yet give way, the oldest first; those in the middle of a handshake
// only after a fifth of handshake_timeout, and those that have completed TLS after all of it.
bool AsioControlPlane::makeRoom() {
  std::size_t strangers = 0;
  Pending* silent = nullptr;
  const Time overdue = realTime() - config_.handshake_timeout / 5;
  for (auto& [id, pending] : pending_) {
    if (pending.role != Role::listener || pending.authenticated) continue;
    ++strangers;
    const bool idle = pending.connection->bytesRead() == 0 || pending.began < overdue;
    if (silent == nullptr && (pending.secured ? pending.extended : idle)) silent = &pending;
  }
  if (strangers < pendingLimit()) return true;
  if (silent == nullptr) return false;
  reject(*silent, counters_.rejected_timeout, "it was idle while other connections waited");
  return true;
}

}  // namespace papilio::control
