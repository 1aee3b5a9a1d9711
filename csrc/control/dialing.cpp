// Calls to a peer: over all ways that its record names, in turn, until one leads there; and once
// more when its connection broke.
#include <algorithm>

#include "control/asio_control_plane.hpp"
#include "control/stream_call.hpp"
#include "engine/own_sockets.hpp"

namespace papilio::control {

namespace {

constexpr Duration kFirstBackoff = 50ms;
constexpr Duration kMaxBackoff = 500ms;
constexpr Duration kNextWay = 250ms;  // the one before may still be answered
constexpr Duration kRingTime = 3s;    // of the last one: a packet may get lost
constexpr int kReachSlices = 8;
// Handshakes share one thread. If all began at once, each would take as long as all together.
constexpr std::ptrdiff_t kMostFirstCalls = 4;
constexpr Duration kLookForTurn = 100ms;

// Each slice begins when the previous one is handled, so a stall of this thread uses up only one.
void waitInSlices(asio::steady_timer& timer, engine::DriveLock& lock, Duration slice, int count,
                  const std::function<void()>& then) {
  timer.expires_after(slice);
  timer.async_wait(lock.guarding([&timer, &lock, slice, count, then](std::error_code error) {
    if (error || timer.expiry() > std::chrono::steady_clock::now()) return;
    count > 1 ? waitInSlices(timer, lock, slice, count - 1, then) : then();
  }));
}

}  // namespace

void AsioControlPlane::connect(PeerId id, const std::string& record, Duration limit) {
  const Record parsed = parseRecord(record);
  if (usesLink(own_, parsed)) return links_.connect(id, record);
  Peer& peer = peers_.try_emplace(id, id, io_).first->second;
  peer.process = parsed.process;
  peer.network = parsed.network;
  peer.ways = waysTo(parsed, own_.network);
  peer.outcomes.assign(peer.ways.size(), "no answer");
  peer.connect_limit = limit;
  peer.handshake_limit = config_.handshake_timeout;
  startLimits(peer);
  if (parked(peer.process) != nullptr) {
    // Not inside this call: the observer does not expect its peer before connect() has returned.
    asio::post(io_, drive_lock_.guarding([this, &peer] { takeParked(peer); }));
    return;
  }
  // One side calls, so that there is one connection; the other one does where no way leads here.
  if (config_.self.process < peer.process) {
    enqueue(peer);
  } else {
    dialIn(peer, config_.call_back_after);
  }
}

void AsioControlPlane::startLimits(Peer& peer) {
  peer.limit.expires_after(peer.connect_limit);
  peer.limit.async_wait(drive_lock_.guarding([this, &peer](std::error_code error) {
    if (!error && peer.limit.expiry() <= std::chrono::steady_clock::now()) unreachable(peer);
  }));
  expectAnswer(peer);
}

void AsioControlPlane::enqueue(Peer& peer) {
  peer.queued = true;
  dialQueued();
}

// Retries need no turn, and a turn is short, so peers that do not answer cannot block the others.
bool AsioControlPlane::holdsTurn(const Peer& peer, Time now) {
  if (peer.state != Peer::State::connecting) return false;
  const Duration passed = now - peer.first_called;
  if (!peer.calls.empty()) return passed < kNextWay;
  return passed < config_.turn_time && handshakeWith(peer) != nullptr;
}

void AsioControlPlane::dialQueued() {
  if (closing_) return;
  const Time now = realTime();
  std::ptrdiff_t turns = kMostFirstCalls;
  std::vector<Peer*> queue;
  for (auto& [id, peer] : peers_) {
    if (peer.queued && peer.state == Peer::State::connecting) queue.push_back(&peer);
    if (holdsTurn(peer, now)) --turns;
  }
  // Each process goes through a ring of the ids, from its own on. So the listeners share the load,
  // and the two ends of a pair seldom call at the same time.
  std::ranges::sort(queue, {},
                    [&](const Peer* peer) { return peer->process.value - own_.process.value; });
  for (std::ptrdiff_t index = 0; index < std::min(turns, std::ssize(queue)); ++index) {
    Peer& peer = *queue[static_cast<std::size_t>(index)];
    peer.queued = false;
    peer.first_called = now;
    startLimits(peer);
    dial(peer);
  }
  if (queue.empty() || std::ssize(queue) <= turns) return;
  next_turn_.expires_after(kLookForTurn);
  next_turn_.async_wait(drive_lock_.guarding([this](std::error_code error) {
    if (!error) dialQueued();
  }));
}

void AsioControlPlane::dial(Peer& peer) {
  if (peer.state != Peer::State::connecting || peer.ways.empty()) return;
  if (peer.next == peer.ways.size()) {
    if (peer.refused) {
      down(peer, DownCause::rejected, "wrong job secret; set the same PAPILIO_SECRET on all ranks");
      return;
    }
    hangUp(peer);
    peer.next = 0;
  }
  const std::size_t way = peer.next++;
  const auto call = std::make_shared<Connection::Socket>(io_);
  peer.calls.push_back(call);
  std::error_code unopened;  // async_connect() tries again, and tells
  call->open(peer.ways[way].protocol(), unopened);
  if (!unopened) engine::makeOwnSocket(call->native_handle());
  call->async_connect(peer.ways[way],
                      drive_lock_.guarding([this, &peer, call, way](std::error_code error) {
                        onAnswered(peer, call, way, error);
                      }));
  dialIn(peer, peer.next < peer.ways.size() ? kNextWay : kRingTime);
}

void AsioControlPlane::dialIn(Peer& peer, Duration pause) {
  peer.retry.expires_after(pause);
  peer.retry.async_wait(drive_lock_.guarding([this, &peer](std::error_code error) {
    if (error || handshakeWith(peer) != nullptr) return;
    peer.first_called == Time{} ? enqueue(peer) : dial(peer);
  }));
}

void AsioControlPlane::onAnswered(Peer& peer, const std::shared_ptr<Connection::Socket>& call,
                                  std::size_t way, std::error_code error) {
  if (closing_ || std::erase(peer.calls, call) == 0) return;  // another way was faster
  if (error) return ledNowhere(peer, way, error.message());
  hangUp(peer);
  peer.retry.cancel();
  begin(std::make_shared<Connection>(std::move(*call), drive_lock_), Role::dialer, peer.id, way);
}

void AsioControlPlane::ledNowhere(Peer& peer, std::size_t way, const std::string& why) {
  if (peer.state != Peer::State::connecting) return;
  peer.outcomes[way] = why;
  if (peer.next < peer.ways.size() || (peer.refused && peer.calls.empty())) return dial(peer);
  if (!peer.calls.empty()) return;
  peer.backoff = std::clamp(peer.backoff * 2, kFirstBackoff, kMaxBackoff);
  dialIn(peer, peer.backoff);
}

void AsioControlPlane::expectAnswer(Peer& peer) {
  waitInSlices(peer.reach, drive_lock_, config_.reach_time / kReachSlices, kReachSlices,
               [this, &peer] {
                 // A peer that cannot be called may be busy with its calls to others, as this
                 // process is.
                 const bool advances = realTime() - last_adopted_ < config_.reach_time / 2;
                 if (advances || handshakeWith(peer) != nullptr) return expectAnswer(peer);
                 unreachable(peer);
               });
}

void AsioControlPlane::unreachable(Peer& peer) {
  if (peer.state != Peer::State::connecting || peer.queued) return;
  std::string tried;
  for (std::size_t way = 0; way < peer.ways.size(); ++way) {
    tried += (way == 0 ? "" : ", ") + textOf(peer.ways[way]) + " (" + peer.outcomes[way] + ")";
  }
  down(peer, DownCause::unreachable,
       tried.empty() ? "it has only a loopback address and did not connect" : tried);
}

void AsioControlPlane::hangUp(Peer& peer) {
  for (const auto& call : peer.calls) {
    std::error_code ignored;
    call->close(ignored);
  }
  peer.calls.clear();
}

// A connection was reset, or nothing came through any more. Has the process ended, or has something
// on the way cut it off? A process that lives answers the first message of TLS.
void AsioControlPlane::knock(Peer& peer, const std::string& why) {
  const auto door = parseEndpoint(peer.hello.address);
  if (!door) return down(peer, DownCause::connection_reset, why);
  const auto call = std::make_shared<Connection::Socket>(io_);
  peer.calls.push_back(call);
  const auto tell = [this, &peer, call, why](DownCause cause, const std::string& found) {
    if (closing_ || std::erase(peer.calls, call) == 0) return;  // told already
    std::error_code ignored;
    call->close(ignored);
    down(peer, cause, why + found);
  };
  peer.retry.expires_after(kKnockTime);
  peer.retry.async_wait(drive_lock_.guarding([tell](std::error_code error) {
    if (!error) tell(DownCause::connection_reset, "; reconnecting timed out");
  }));
  std::error_code unopened;
  call->open(door->protocol(), unopened);
  if (!unopened) engine::makeOwnSocket(call->native_handle());
  const auto ended = [tell] { tell(DownCause::connection_closed, "; nobody listens there"); };
  const auto greeting = std::make_shared<char>();  // lives until it has been read
  const auto heard = [tell, ended, greeting](std::error_code error, std::size_t) {
    if (error) return ended();
    tell(DownCause::unreachable, ", though its process lives");
  };
  const auto greeted = [this, tell, ended, heard, call, greeting](std::error_code error) {
    if (error == asio::error::connection_refused) return ended();
    if (error) return tell(DownCause::connection_reset, "; reconnect failed: " + error.message());
    tls::Bytes first;
    tls::Session(tls_, Role::dialer).encrypt({}, first);
    asio::write(*call, asio::buffer(first), error);  // it fits the socket's buffer
    call->async_read_some(asio::buffer(greeting.get(), 1), drive_lock_.guarding(heard));
  };
  call->async_connect(*door, drive_lock_.guarding(greeted));
}

bool AsioControlPlane::isOf(const Peer& peer, const Connection& connection) const {
  return !closing_ && peer.state == Peer::State::up &&
         connection.session().peer().key == peer.connection->session().peer().key;
}

void AsioControlPlane::openStream(PeerId id, std::uint64_t key) {
  const auto found = peers_.find(id);
  if (found == peers_.end() || !found->second.dialed) return;
  const Peer& peer = found->second;
  StreamCall::Owner owner{
      .wanted = [this, &peer] { return !closing_ && peer.state == Peer::State::up; },
      .is_peer = [this, &peer](const Connection& connection) { return isOf(peer, connection); },
      .deliver =
          [this, id, key](engine::Descriptor socket) {
            observer_.onStream(id, key, std::move(socket), true);
          }};
  std::make_shared<StreamCall>(site_, *peer.dialed, key, std::move(owner))->dial();
}

// Where a peer that is up was reached, or can be: it called from a port that nobody listens on.
std::string AsioControlPlane::addressOf(const Peer& peer, std::optional<std::size_t> way) const {
  if (way) return textOf(peer.ways[*way]);
  std::error_code error;
  const auto from = unmapped(peer.connection->socket().remote_endpoint(error).address());
  for (const auto& known : peer.ways) {
    if (known.address() == from) return textOf(known);
  }
  return peer.ways.empty() ? from.to_string() : textOf(peer.ways.front());
}

}  // namespace papilio::control
