#include "control/asio_control_plane.hpp"

#include <netinet/tcp.h>
#include <poll.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cstring>

#include "control/addresses.hpp"
#include "control/descriptors.hpp"
#include "control/ping.hpp"
#include "core/control_message.hpp"
#include "core/hash.hpp"
#include "engine/own_sockets.hpp"

namespace papilio::control {

namespace {

constexpr std::size_t kMaxDataFrame = kMaxControlBytes;
constexpr long kPidfdOpen = 434;  // on all architectures; the wheel's older headers do not have it
// The kernel lowers this to net.core.somaxconn. SOMAXCONN is only 128 in the wheel's older headers.
constexpr int kListenBacklog = 65535;

// A lost goodbye costs the peers of a link a whole patience.
constexpr Duration kGoodbyeTime = 700ms;

void setKeepalive(int fd, bool same_host) {
  const auto set = [&](int option, int value) {
    setsockopt(fd, IPPROTO_TCP, option, &value, sizeof value);
  };
  set(TCP_KEEPIDLE, 5);
  set(TCP_KEEPINTVL, engine::kKeepaliveEvery);
  set(TCP_KEEPCNT, engine::kKeepalives);
  if (same_host) return;
  set(TCP_USER_TIMEOUT, engine::kKeepalives * engine::kKeepaliveEvery * 1000);
  // A network that is back is noticed in a second, not after as long again as it was down.
  constexpr int kRtoMaxMs = 44;  // Linux 6.15; older headers do not have it
  set(kRtoMaxMs, 1000);
}

}  // namespace

AsioControlPlane::AsioControlPlane(Config config, engine::ControlObserver& observer,
                                   engine::DriveLock& drive_lock)
    : config_(std::move(config)),
      tls_(config_.identity ? *config_.identity : tls::identityFromSecret(config_.secret)),
      observer_(observer),
      drive_lock_(drive_lock),
      work_(asio::make_work_guard(io_)),
      acceptor_(io_),
      accept_retry_(io_) {
  raiseDescriptorLimit();
  listen();
  own_.process = config_.self.process;
  own_.host = hashBytes(config_.self.host_id);
  own_.network = static_cast<std::uint32_t>(hashBytes(config_.network));
  config_.self.network = own_.network;
  own_.apart = config_.apart;
  own_.encrypted = config_.encrypted;
  own_.exposed = config_.exposed;
  own_.sees_gpu = config_.sees_gpu;
  own_.miner = config_.identity && config_.identity->miner;
  own_.key = tls::hashOf(tls_.key());
  if (!config_.announce.empty()) {
    const auto announced = parseEndpoint(config_.announce);
    if (!announced) throw std::runtime_error("papilio can not announce " + config_.announce);
    own_.endpoints.push_back(*announced);
  }
  const auto port = acceptor_.local_endpoint().port();
  if (config_.addresses.empty()) config_.addresses.push_back(config_.listen_address);
  for (const auto& text : config_.addresses) {
    own_.endpoints.emplace_back(asio::ip::make_address(text), port);
  }
  config_.self.address = textOf(own_.endpoints.front());
  accept();
}

void AsioControlPlane::listen() {
  const auto tryOn = [this](const asio::ip::address& address) {
    std::error_code error;
    std::error_code ignored;
    acceptor_.close(ignored);
    const Endpoint endpoint(address, config_.port);
    acceptor_.open(endpoint.protocol(), error);
    if (!error) engine::makeOwnSocket(acceptor_.native_handle());
    if (error) return error;
    // A port of the user's choice is free again as soon as its last owner has ended.
    acceptor_.set_option(asio::socket_base::reuse_address(config_.port != 0), ignored);
    if (address.is_v6()) acceptor_.set_option(asio::ip::v6_only(false), ignored);
    acceptor_.bind(endpoint, error);
    if (!error) acceptor_.listen(kListenBacklog, error);
    return error;
  };
  std::error_code error;
  if (config_.listen_address.empty()) {
    error = tryOn(asio::ip::address_v6::any());  // takes IPv4 as well
    if (error && error != asio::error::address_in_use) error = tryOn(asio::ip::address_v4::any());
  } else {
    const auto address = asio::ip::make_address(config_.listen_address, error);
    if (!error) error = tryOn(address);
  }
  if (!error) return;
  if (config_.port != 0) {
    throw std::runtime_error(
        "papilio can not listen on port " + std::to_string(config_.port) + ": " + error.message() +
        "; set PAPILIO_LISTEN (or the option listen) to a port that is free, as is the next one; "
        "the ranks of a host take two each, by LOCAL_RANK");
  }
  throw std::runtime_error("papilio can not listen on '" + config_.listen_address +
                           "': " + error.message() +
                           "; set PAPILIO_INTERFACE to an interface of this host");
}

AsioControlPlane::~AsioControlPlane() {
  closing_ = true;
  if (watched_) watched_->release();  // the descriptor belongs to the transport
}

std::string AsioControlPlane::localRecord() const { return formatRecord(own_); }

void AsioControlPlane::accept() {
  acceptor_.async_accept(
      drive_lock_.guarding([this](std::error_code error, asio::ip::tcp::socket socket) {
        if (closing_) return;
        if (error) {  // out of descriptors: try again later instead of spinning
          if (!accept_failing_) {
            note("can not accept a connection: " + error.message() +
                 "; retrying. Check the file descriptor limit (ulimit -n)");
          }
          accept_failing_ = true;
          accept_retry_.expires_after(std::chrono::milliseconds(100));
          accept_retry_.async_wait(drive_lock_.guarding([this](std::error_code waited) {
            if (!waited) accept();
          }));
          return;
        }
        accept_failing_ = false;
        admit(std::make_shared<Connection>(std::move(socket), drive_lock_));
        accept();
      }));
}

AsioControlPlane::Peer* AsioControlPlane::byProcess(ProcessId process) {
  for (auto& [id, peer] : peers_) {
    if (peer.process == process) return &peer;
  }
  return nullptr;
}

// `pending` is gone afterwards, as is all else that was to become a connection to that peer.
void AsioControlPlane::adopt(Peer& peer, Pending& pending) {
  helloOver(pending);  // another handshake with this peer may have set another route since
  peer.state = Peer::State::up;
  last_adopted_ = realTime();
  peer.hello = std::move(pending.hello);
  peer.connection = std::move(pending.connection);
  peer.hello.address = addressOf(peer, pending.dialed ? std::optional(pending.way) : std::nullopt);
  if (pending.dialed) peer.dialed = peer.ways[pending.way];
  pending_.erase(pending.id);
  while (Pending* other = handshakeWith(peer)) {
    other->connection->close();
    pending_.erase(other->id);
  }
  if (const auto why = versionConflict(config_.self, peer.hello)) {
    down(peer, DownCause::rejected, *why);
    return dialQueued();
  }
  hangUp(peer);
  peer.limit.cancel();
  peer.reach.cancel();
  peer.retry.cancel();
  peer.connection->limitFrames(kMaxDataFrame);
  const bool same_host = peer.hello.host_id == config_.self.host_id;
  setKeepalive(peer.connection->socket().native_handle(), same_host);
  peer.connection->handOver(
      [this, &peer](Kind kind, std::span<const std::byte> body) { onPeerFrame(peer, kind, body); },
      [this, &peer](std::error_code error, bool broken_rules) {
        onPeerEnd(peer, error, broken_rules);
      });
  if (same_host && peer.hello.pid != 0) watchProcess(peer);
  const ConnectionPtr up = peer.connection;
  observer_.onPeerUp(peer.id, peer.hello);
  up->resume();  // it may have been parked
  dialQueued();
}

void AsioControlPlane::onPeerFrame(Peer& peer, Kind kind, std::span<const std::byte> body) {
  switch (kind) {
    case Kind::data: observer_.onFrame(peer.id, body); return;
    case Kind::ping: {
      Ping ping;
      if (body.size() != sizeof ping) return;
      std::memcpy(&ping, body.data(), sizeof ping);
      peer.connection->send(Kind::pong, body);
      observer_.onPing(peer.id, {ping.messages, Duration(ping.quiet_ns)});
      return;
    }
    case Kind::pong: {
      Ping ping;
      if (!peer.ping_outstanding || body.size() != sizeof ping) return;
      peer.ping_outstanding = false;
      std::memcpy(&ping, body.data(), sizeof ping);
      const auto now = std::chrono::steady_clock::now().time_since_epoch();
      observer_.onPong(peer.id, now - Duration(ping.sent_ns));
      return;
    }
    case Kind::bye: down(peer, DownCause::bye, ""); return;
    default:
      ++counters_.rejected_garbage;
      down(peer, DownCause::connection_reset, "it sent a handshake frame a second time");
  }
}

void AsioControlPlane::onPeerEnd(Peer& peer, std::error_code error, bool broken_rules) {
  if (broken_rules) {
    ++counters_.rejected_garbage;
    down(peer, DownCause::connection_reset, "it sent no valid frame");
    return;
  }
  const bool closed = error == asio::error::eof;
  const auto conclude = [this, &peer, closed, error] {
    closed ? down(peer, DownCause::connection_closed, "") : knock(peer, error.message());
  };
  if (!peer.pidfd) return conclude();
  // The process's end says more, and follows within moments unless the host is busy.
  peer.retry.expires_after(kPidfdGrace);
  peer.retry.async_wait(drive_lock_.guarding([this, &peer, conclude](std::error_code waited) {
    if (!waited && !closing_ && peer.state == Peer::State::up) conclude();
  }));
}

void AsioControlPlane::watchProcess(Peer& peer) {
  const int fd = openPidfd(static_cast<int>(peer.hello.pid));
  if (fd < 0) return;  // gone already, or an old kernel: the connection itself will tell
  peer.pidfd.emplace(io_);
  std::error_code refused;
  peer.pidfd->assign(fd, refused);
  if (refused) {
    ::close(fd);
    peer.pidfd.reset();
    return;
  }
  awaitExit(peer);
}

// Asio reuses what it keeps of a closed socket, with the events that were pending there, so the end
// of a wait proves nothing.
void AsioControlPlane::awaitExit(Peer& peer) {
  auto exited = [this, &peer](std::error_code error) {
    if (error || peer.state != Peer::State::up) return;
    pollfd process{peer.pidfd->native_handle(), POLLIN, 0};
    ::poll(&process, 1, 0) > 0 ? onEnded(peer.id, "exit seen by pidfd") : awaitExit(peer);
  };
  peer.pidfd->async_wait(asio::posix::stream_descriptor::wait_read,
                         drive_lock_.guarding(std::move(exited)));
}

void AsioControlPlane::onEnded(PeerId id, const std::string& how) {
  const auto it = peers_.find(id);
  if (it == peers_.end() || it->second.state != Peer::State::up) return;
  // What it said last counts before its end.
  if (it->second.connection) it->second.connection->drain();
  down(it->second, DownCause::process_exit, how);
}

bool AsioControlPlane::endsUnheard() {
  processes_.clear();
  for (auto& [id, peer] : peers_) {
    if (peer.state != Peer::State::up || !peer.pidfd) continue;
    processes_.push_back({peer.pidfd->native_handle(), POLLIN, 0});
  }
  return !processes_.empty() && ::poll(processes_.data(), processes_.size(), 0) > 0;
}

bool AsioControlPlane::endUnheard(PeerId id) {
  const auto it = peers_.find(id);
  if (it == peers_.end() || it->second.state != Peer::State::up) return false;
  Peer& peer = it->second;
  if (!peer.connection || !peer.connection->open()) return true;  // the grace for its pidfd runs
  std::array<pollfd, 2> ends{};
  ends[0] = {peer.connection->socket().native_handle(), POLLRDHUP, 0};
  ends[1] = {peer.pidfd ? peer.pidfd->native_handle() : -1, POLLIN, 0};
  return ::poll(ends.data(), ends.size(), 0) > 0;
}

void AsioControlPlane::down(Peer& peer, DownCause cause, const std::string& detail) {
  if (peer.state == Peer::State::down) return;
  peer.state = Peer::State::down;
  hangUp(peer);
  peer.limit.cancel();
  peer.reach.cancel();
  peer.retry.cancel();
  if (peer.connection) peer.connection->close();
  if (peer.pidfd) {
    std::error_code ignored;
    peer.pidfd->close(ignored);
  }
  if (!closing_) observer_.onPeerDown(peer.id, cause, detail);
}

bool AsioControlPlane::send(PeerId id, std::span<const std::byte> frame) {
  const auto it = peers_.find(id);
  const bool up = it != peers_.end() && it->second.state == Peer::State::up;
  if (up && frame.size() <= kMaxDataFrame && it->second.connection->send(Kind::data, frame)) {
    return true;
  }
  if (links_.peers().sendFrame(id, frame)) return true;
  ++counters_.frames_dropped;
  return false;
}

void AsioControlPlane::ping(PeerId id, const engine::TransportNote& note) {
  if (links_.peers().carries(id)) return links_.peers().ping(id, note);
  const auto it = peers_.find(id);
  if (it == peers_.end() || it->second.state != Peer::State::up) return;
  Peer& peer = it->second;
  if (peer.ping_outstanding) return;
  const Duration now = std::chrono::steady_clock::now().time_since_epoch();
  const Ping ping{now.count(), note.quiet.count(), note.messages};
  peer.ping_outstanding = peer.connection->send(Kind::ping, std::as_bytes(std::span(&ping, 1)));
}

// A host that has vanished leaves pings and keep-alives unacknowledged. A stopped process does not:
// its kernel goes on acknowledging.
Duration AsioControlPlane::hostSilence(PeerId id) const {
  if (const Link* link = links_.peers().find(id)) return link->silence(realTime());
  const auto it = peers_.find(id);
  if (it == peers_.end() || it->second.state != Peer::State::up) return {};
  tcp_info info{};
  socklen_t size = sizeof info;
  getsockopt(it->second.connection->socket().native_handle(), IPPROTO_TCP, TCP_INFO, &info, &size);
  const bool in_vain = info.tcpi_retransmits > 0 || info.tcpi_probes > 1;
  return std::chrono::milliseconds(in_vain ? info.tcpi_last_ack_recv : 0);
}

void AsioControlPlane::shutdown(std::uint32_t limit_ms) {
  closing_ = true;
  std::error_code ignored;
  acceptor_.close(ignored);
  for (auto& [id, pending] : pending_) pending.connection->close();
  pending_.clear();
  for (auto& [id, peer] : peers_) {
    if (peer.state == Peer::State::up) peer.connection->send(Kind::bye, {});
  }
  links_.sayGoodbye();
  const auto end = std::chrono::steady_clock::now() + std::chrono::milliseconds(limit_ms);
  const auto flushed = [&] {
    for (const auto& [id, peer] : peers_) {
      if (peer.state == Peer::State::up && peer.connection->open() && !peer.connection->flushed()) {
        return false;
      }
    }
    return true;
  };
  const auto before = [](auto moment) { return std::chrono::steady_clock::now() < moment; };
  while ((!flushed() && before(end)) || (links_.lingers() && before(end + kGoodbyeTime))) {
    io_.restart();
    io_.run_one_for(std::chrono::milliseconds(5));
  }
  for (auto& [id, peer] : peers_) down(peer, DownCause::bye, "");
  links_.closeAll();
  clients_.setOpen(false);
  if (watched_) watched_->release();
  watched_.reset();
  accept_retry_.cancel();
  work_.reset();
  io_.restart();
  io_.poll();  // runs the cancelled handlers
}

void AsioControlPlane::watch(int fd) { watched_.emplace(io_, fd); }

// Bounded: whoever keeps this busy must not keep wait() from returning.
void AsioControlPlane::runReady() {
  for (int i = 0; i < kReadyBatch && io_.poll_one() != 0; ++i) {
  }
}

void AsioControlPlane::wait(Duration max) {
  if (io_.stopped()) io_.restart();
  if (max <= Duration::zero()) {
    runReady();
    return;
  }
  if (watched_ && !watching_) {
    watching_ = true;
    watched_->async_wait(
        asio::posix::stream_descriptor::wait_read,
        asio::bind_allocator(watch_memory_.allocator(),
                             drive_lock_.guarding([this](std::error_code) { watching_ = false; })));
  }
  sleep(max);
}

// Whoever takes the drive lock meanwhile may use everything here: handlers take it before they run.
void AsioControlPlane::sleep(Duration max) {
  struct Aside {
    explicit Aside(engine::DriveLock& drive_lock) : lock(drive_lock) { lock.unlock(); }
    ~Aside() { lock.lock(); }
    engine::DriveLock& lock;
  };
  // run_one_for() rounds its limit up to whole milliseconds, and a timer does not.
  if (max < 1ms && !std::exchange(short_sleep_pending_, true)) {
    short_sleep_.expires_after(max);
    short_sleep_.async_wait(asio::bind_allocator(
        short_sleep_memory_.allocator(),
        drive_lock_.guarding([this](std::error_code) { short_sleep_pending_ = false; })));
  }
  {
    const Aside aside(drive_lock_);
    io_.run_one_for(max);
  }
  runReady();
}

void AsioControlPlane::nap(Duration max) {
  if (io_.stopped()) io_.restart();
  if (watched_ && watching_) {
    watched_->cancel();
    runReady();  // the cancelled handler must not end the wait
  }
  sleep(max);
}

void AsioControlPlane::wake() {
  if (woken_.exchange(true)) return;  // its handler has not run yet
  asio::post(io_, asio::bind_allocator(wake_memory_.allocator(), [this] { woken_.store(false); }));
}

std::unique_ptr<engine::ControlPlane> makeControlPlane(Config config,
                                                       engine::ControlObserver& observer,
                                                       engine::DriveLock& drive_lock) {
  try {
    return std::make_unique<AsioControlPlane>(std::move(config), observer, drive_lock);
  } catch (const std::system_error& error) {
    throw std::runtime_error(std::string("papilio can not open its control connections: ") +
                             error.what() +
                             "; is the limit of file descriptors (ulimit -n) too small?");
  }
}

int openPidfd(int pid) { return static_cast<int>(syscall(kPidfdOpen, pid, 0)); }

}  // namespace papilio::control
