// The control plane: listens, dials, authenticates, keeps one connection per peer process, watches
// same-host processes by pidfd. Peers that need encryption or cross the internet go to Links.
#pragma once

#include <poll.h>

#include <asio.hpp>

#include <atomic>
#include <map>
#include <memory>
#include <optional>
#include <string>

#include "control/clients/clients.hpp"
#include "control/connection.hpp"
#include "control/control_plane.hpp"
#include "control/handler_memory.hpp"
#include "control/link/links.hpp"
#include "control/record.hpp"

namespace papilio::control {

using engine::DownCause;
using engine::PeerHello;
using engine::PeerId;
using tls::Role;

class AsioControlPlane final : public engine::ControlPlane {
 public:
  AsioControlPlane(Config config, engine::ControlObserver& observer, engine::DriveLock& drive_lock);
  ~AsioControlPlane() override;

  std::string localRecord() const override;
  void connect(PeerId peer, const std::string& record, Duration limit) override;
  bool send(PeerId peer, std::span<const std::byte> frame) override;
  void onEnded(PeerId peer, const std::string& how) override;
  void ping(PeerId peer, const engine::TransportNote& note) override;
  void shutdown(std::uint32_t limit_ms) override;
  void watch(int fd) override;
  void wait(Duration max) override;
  void nap(Duration max) override;
  void wake() override;
  Duration hostSilence(PeerId id) const override;
  bool endsUnheard() override;
  bool endUnheard(PeerId id) override;
  void openStream(PeerId id, std::uint64_t key) override;
  engine::LinkTransport* links() override { return &links_.peers(); }
  engine::ControlCounters counters() const override { return counters_; }

 private:
  using Timer = asio::steady_timer;

  // A connection before it belongs to a peer. Handlers know it by number: one that is already due
  // when the connection goes away finds nothing.
  using PendingId = std::uint64_t;
  struct Pending {
    PendingId id;
    ConnectionPtr connection;
    Timer timer;
    Role role;                     // of this side
    std::optional<PeerId> dialed;  // the peer this side called
    std::size_t way = 0;           // by this one of its endpoints
    bool secured = false;
    bool authenticated = false;  // parked: waits for connect()
    PeerHello hello;
    Time began = realTime();
    bool extended = false;  // a listener has outlasted handshake_timeout
  };

  struct Peer {
    enum class State : std::uint8_t { connecting, up, down };
    PeerId id;
    ProcessId process;
    std::uint32_t network = 0;
    std::vector<Endpoint> ways;         // to it, best first
    std::vector<std::string> outcomes;  // of the last call by each
    std::size_t next = 0;               // of them; at the end all have been tried
    std::vector<std::shared_ptr<Connection::Socket>> calls;  // not answered yet
    bool refused = false;                                    // somebody there has another secret
    State state = State::connecting;
    ConnectionPtr connection;
    PeerHello hello;
    Timer limit;
    Timer reach;  // until then some way has to lead there
    Timer retry;  // the next call; after the end of the connection, until its reason is known
    Duration backoff{};
    Duration connect_limit{};
    Duration handshake_limit{};
    bool queued = false;  // its first call is due, and waits for a turn
    Time first_called{};
    int hang_ups = 0;  // during handshakes that this process began
    std::optional<asio::posix::stream_descriptor> pidfd;
    std::optional<Endpoint> dialed;  // where this process has reached it
    bool ping_outstanding = false;
    Peer(PeerId peer_id, asio::io_context& io) : id(peer_id), limit(io), reach(io), retry(io) {}
  };

  // asio_control_plane.cpp
  void runReady();
  void sleep(Duration max);
  void listen();
  void accept();
  void adopt(Peer& peer, Pending& pending);
  void onPeerFrame(Peer& peer, Kind kind, std::span<const std::byte> body);
  void onPeerEnd(Peer& peer, std::error_code error, bool broken_rules);
  void watchProcess(Peer& peer);
  void awaitExit(Peer& peer);
  void down(Peer& peer, DownCause cause, const std::string& detail);
  Peer* byProcess(ProcessId process);
  // dialing.cpp
  void startLimits(Peer& peer);
  void enqueue(Peer& peer);
  bool holdsTurn(const Peer& peer, Time now);
  void dialQueued();
  void dial(Peer& peer);
  void dialIn(Peer& peer, Duration pause);
  void onAnswered(Peer& peer, const std::shared_ptr<Connection::Socket>& call, std::size_t way,
                  std::error_code error);
  void ledNowhere(Peer& peer, std::size_t way, const std::string& why);
  void expectAnswer(Peer& peer);
  void unreachable(Peer& peer);
  void hangUp(Peer& peer);
  void knock(Peer& peer, const std::string& why);
  std::string addressOf(const Peer& peer, std::optional<std::size_t> way) const;
  // pending.cpp
  void begin(ConnectionPtr connection, Role role, std::optional<PeerId> dialed, std::size_t way);
  void expireAt(Pending& pending, Duration limit, const char* why);
  void onExpired(Pending& pending, const char* why);
  void onPendingFrame(Pending& pending, Kind kind, std::span<const std::byte> body);
  void onSecured(Pending& pending);
  void onPendingEnd(Pending& pending, std::error_code error, bool broken_rules);
  bool needsLink(const PeerHello& hello) const;
  void admit(ConnectionPtr connection);
  void gotHello(Pending& pending, std::span<const std::byte> body);
  void gotStream(Pending& pending, std::span<const std::byte> body);
  bool isOf(const Peer& peer, const Connection& connection) const;
  void park(Pending& pending);
  void takeParked(Peer& peer);
  engine::PeerHello helloOver(Pending& pending);
  void sayHello(Pending& pending);
  Pending* handshakeWith(const Peer& peer);
  // Ends it; `pending` is gone afterwards.
  void reject(Pending& pending, std::uint64_t& counter, const std::string& why);
  Pending* find(PendingId id);
  Pending* parked(ProcessId process);
  bool makeRoom();
  std::size_t pendingLimit() const;
  void note(const std::string& line) const {
    if (config_.log) config_.log(line);
  }

  // Strangers hold at most so many descriptors; a silent one gives way to the next caller.
  static constexpr std::size_t kMaxPending = 64;
  // A peer may open the transport's stream and three sockets at once. More succeed by retrying.
  static constexpr std::size_t kPendingPerCaller = 4;
  static constexpr std::size_t kMaxParked = 1024;
  static constexpr int kReadyBatch = 256;
  static constexpr Duration kPidfdGrace = 20ms;
  static constexpr Duration kKnockTime = 1s;  // a packet may get lost

  Config config_;
  const tls::Context tls_;
  Record own_;  // what others are told
  engine::ControlObserver& observer_;
  engine::DriveLock& drive_lock_;
  engine::ControlCounters counters_;
  HandlerMemory watch_memory_;  // before io_, which may end with handlers in them
  HandlerMemory wake_memory_;
  HandlerMemory short_sleep_memory_;
  asio::io_context io_;
  asio::executor_work_guard<asio::io_context::executor_type> work_;
  asio::ip::tcp::acceptor acceptor_;
  Timer accept_retry_;
  Timer next_turn_{io_};
  asio::steady_timer short_sleep_{io_};
  bool short_sleep_pending_ = false;
  std::optional<asio::posix::stream_descriptor> watched_;
  bool watching_ = false;
  std::map<PendingId, Pending> pending_;  // oldest first
  PendingId last_pending_ = 0;
  bool accept_failing_ = false;
  std::map<PeerId, Peer> peers_;
  Time last_adopted_{};
  std::vector<pollfd> processes_;  // of endsUnheard()
  std::atomic<bool> woken_{false};
  bool closing_ = false;
  Site site_{io_, drive_lock_, tls_, config_, own_, counters_};
  Links links_{site_, observer_,
               [this](ConnectionPtr connection) { admit(std::move(connection)); }};
  Clients clients_{site_};
};

}  // namespace papilio::control
