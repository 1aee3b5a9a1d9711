#include "ucx_transport/ucx_transport.hpp"

#include <poll.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <exception>
#include <unordered_set>
#include <utility>

#include "core/wire.hpp"
#include "tcp_transport/sockets.hpp"
#include "tcp_transport/streams.hpp"
#include "ucx_transport/endpoint_table.hpp"
#include "ucx_transport/port_guard.hpp"
#include "ucx_transport/rdma_links.hpp"
#include "ucx_transport/sends.hpp"
#include "ucx_transport/settings.hpp"
#include "ucx_transport/transport_address.hpp"
#include "ucx_transport/worker.hpp"

namespace papilio::ucx {

namespace {

using engine::SendToken;

constexpr int kProgressBatch = 64;
// Sends of a closed endpoint completed within 25 ms in all measurements.
constexpr auto kDrainTime = std::chrono::milliseconds(200);
constexpr auto kCallsWithin = std::chrono::seconds(1);

class UcxTransport final : public engine::Transport {
 public:
  UcxTransport(Config config, engine::TransportObserver& observer)
      : config_(std::move(config)),
        observer_(observer),
        streams_(
            observer, config_.max_payload,
            [this](PeerId peer, std::span<const std::byte> told) { post(peer, {.payload = told}); },
            config_.socket_threads),
        sends_(config_.self, std::bind_front(&UcxTransport::onSendDone, this)),
        rdma_({config_, observer, sends_, streams_.eventFd(),
               [this]() -> Worker& { return addWorker(Fabric::rdma, {}); },
               std::bind_front(&UcxTransport::post, this)}) {
    signConnectionsWith(config_.signer, config_.announce);
    // Here, because later workers open during a handshake, which cannot wait.
    if (config_.port != 0) awaitPort(config_.port);
    addWorker(Fabric::tcp, {config_.net_devices, ""});
    if (rdma_.serves({}) || config_.rdma.expects_other_hosts) rdma_.openCards();
  }

  ~UcxTransport() override {
    if (sends_.pending() == 0) return;
    // UCX still uses memory of what did not drain: destroying the worker under it could crash.
    // Shutdown comes at the end of the process's use of the transport, so keep it instead.
    for (auto& worker : workers_) static_cast<void>(worker.release());
  }

  std::vector<std::byte> localAddress() const override { return addressOn(*workers_.front(), {}); }

  std::vector<std::byte> setRoute(ProcessId process, const engine::Route& route) override {
    routes_[process] = route;
    if (rdma_.serves(route)) rdma_.openCards();
    try {
      return addressOn(workerOn(route), route);
    } catch (const std::runtime_error&) {
      return {};  // connect() fails in the same way, and reports why
    }
  }

  void connect(PeerId peer, ProcessId process, std::span<const std::byte> address) override {
    endpoints_.know(peer, process);
    try {
      Worker& worker = workerOn(routes_[process]);
      worker_of_[peer] = &worker;
      TransportAddress to = unpack(address);
      if (rdma_.serves(routes_[process])) rdma_.connect(peer, to);
      const bool calls =
          std::tie(worker.address().socket, config_.self) > std::tie(to.socket, process);
      if (calls) {
        open(peer, to.announced.empty() ? to.own : to.announced);
      } else {
        expected_.push_back({peer, process, std::move(to), Clock::now() + kCallsWithin});
      }
      if (uses_streams_) streamless_.insert(peer);
    } catch (const std::exception& error) {
      broken_.emplace_back(peer, error.what());
    }
  }

  void disconnect(PeerId peer, bool process_is_dead) override {
    std::erase_if(expected_, [&](const Expected& one) { return one.peer == peer; });
    sendEarly(peer);
    // Force-closing the endpoint of a live peer can crash UCX 1.22.
    if (process_is_dead) {
      endpoints_.close(peer);
      streams_.close(peer);
      rdma_.close(peer);
      noteClose();
    } else {
      endpoints_.retire(peer);
      streams_.retire(peer);
      rdma_.retire(peer);
    }
  }

  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token) override {
    return dispatch(peer, {header, payload, token});
  }

  std::shared_ptr<const void> hold(std::span<const std::byte> payload) override {
    return streams_.hold(payload);
  }
  std::shared_ptr<const void> refer(std::span<const std::byte> payload) override {
    return streams_.hold(payload);
  }

  void adoptStream(PeerId peer, engine::Descriptor&& socket, bool dialed) override {
    if (uses_streams_) streams_.adopt(peer, std::move(socket), dialed);
  }

  bool detour(PeerId peer) override {
    if (rdma_.suspend(peer)) return false;  // the engine need not repeat anything
    if (streams_.stands(peer)) {
      return endpoints_.get(peer) != nullptr && streams_.carry(peer, !streams_.carries(peer));
    }
    try {
      return endpoints_.detour(peer);
    } catch (const std::exception& error) {
      if (config_.log) config_.log(std::string("no second connection to a peer: ") + error.what());
      return false;
    }
  }

  std::uint32_t progress() override {
    std::uint32_t events = 0;
    for (int i = 0; i < kProgressBatch && progressWorkers(); ++i) ++events;
    rethrow();
    if (endpoints_.takeConnected()) tcp::adoptConnections();
    if (!expected_.empty()) answerCalls();
    events += streams_.progress(broken_);
    events += rdma_.progress();
    for (const auto& [peer, why] : endpoints_.takeFailures()) {
      ++events;
      noteClose();
      // A stream may have more to be read, and ends by itself if the peer has.
      if (!streams_.carry(peer, true)) broken_.emplace_back(peer, why);
    }
    for (const auto& [peer, why] : std::exchange(broken_, {})) {
      ++events;
      endpoints_.retire(peer);
      streams_.close(peer);
      rdma_.close(peer);
      noteClose();
      if (reported_.insert(peer).second) observer_.onPeerError(peer, why);
    }
    endpoints_.reap();
    return events;
  }

  int eventFd() const override { return streams_.eventFd(); }

  bool arm() override {
    // While an endpoint closes, UCX reports no events for the discarded work, not even when the
    // close itself claims to be done: keep progressing.
    if (!endpoints_.reap() || (sends_.pending() != 0 && Clock::now() < drain_until_)) return false;
    if (failed_ || !broken_.empty() || endpoints_.hasFailures() || !rdma_.settle()) return false;
    if (!expected_.empty()) return false;  // not for long
    return std::ranges::all_of(workers_, [](const auto& worker) {
      return library.ucp_worker_arm(worker->get()) == UCS_OK;
    });
  }

  std::string transportName(PeerId peer) const override {
    auto way = rdma_.wayTo(peer);
    if (!way) way = endpoints_.wayTo(peer);
    if (way) return "ucx " + way->transport + "/" + way->device;
    const bool some = endpoints_.get(peer) != nullptr || expects(peer) || streams_.stands(peer);
    return some ? "ucx" : "none";
  }

  void addStats(std::map<std::string, double>& out) const override {
    const tcp::StreamCommons& streams = streams_.counts();
    out["bytes.ucx.sent"] += static_cast<double>(sent_ + streams.sent);
    out["bytes.ucx.received"] += static_cast<double>(received_ + streams.received);
    out["rejected.secret"] += static_cast<double>(refusedConnections() - refused_before_);
    out["bytes.rdma.sent"] += static_cast<double>(rdma_.bytesSent());
    out["bytes.stream.sent"] += static_cast<double>(streams.sent);
    out["bytes.stream.lent"] += static_cast<double>(streams.lent);
    out["bytes.stream.threaded"] += static_cast<double>(streams.threaded);
  }

  bool shutdown(std::uint32_t limit_ms) override {
    const auto end = std::chrono::steady_clock::now() + std::chrono::milliseconds(limit_ms);
    endpoints_.closeAll();
    streams_.closeAll();
    rdma_.closeAll();
    for (const auto& [peer, message] : std::exchange(early_, {})) {
      onSendDone(peer, message.tag, message.token, false);
    }
    expected_.clear();
    bool drained = false;
    while (!drained && std::chrono::steady_clock::now() < end) {
      const bool idle = !progressWorkers();
      rdma_.progress();
      drained = endpoints_.reap() && rdma_.settle() && sends_.pending() == 0;
      // Closing goes on without events; waits of a millisecond leave the core to the others.
      pollfd event{eventFd(), POLLIN, 0};
      if (idle && !drained) poll(&event, 1, 1);
    }
    return drained;
  }

 private:
  using Clock = std::chrono::steady_clock;
  struct Expected {  // to call
    PeerId peer;
    ProcessId process;
    TransportAddress to;
    Clock::time_point until;
  };
  struct Early {  // sent to such a peer
    PeerId peer;
    Message message;
  };

  Bytes addressOn(const Worker& worker, const engine::Route& route) const {
    TransportAddress address = worker.address();
    if (rdma_.serves(route)) address.rdma = rdma_.address();
    const auto name = std::as_bytes(std::span(config_.name));
    address.name.assign(name.begin(), name.end());
    return pack(address);
  }

  Worker& workerOn(const engine::Route& route) {
    if (route.address.empty() || userHasSetDevices(config_.rdma.host)) return *workers_.front();
    for (const auto& worker : workers_) {
      if (worker->route().address == route.address) return *worker;
    }
    return addWorker(Fabric::tcp, route);
  }

  Worker& addWorker(Fabric fabric, const engine::Route& route) {
    return *workers_.emplace_back(
        std::make_unique<Worker>(config_, fabric, route, streams_.eventFd(),
                                 std::bind_front(&UcxTransport::onReceive, this)));
  }

  bool progressWorkers() {
    unsigned events = 0;
    for (const auto& worker : workers_) events += library.ucp_worker_progress(worker->get());
    return events != 0;
  }

  // Chooses RDMA, a stream or UCX's TCP endpoint, in that order.
  bool dispatch(PeerId peer, const Message& message) {
    if (message.header.size() > kMaxEncodedHeader) return false;
    if (!rdma_.send(peer, message)) {
      if (streams_.send(peer, message.header, message.payload, message.token)) return true;
      if (message.payload.size() >= engine::kWorthHolding) wantStream(peer);
      if (!post(peer, message)) return false;
    }
    sent_ += message.payload.size();
    return true;
  }

  bool post(PeerId peer, const Message& message) {
    ucp_ep_h ep = endpoints_.get(peer);
    if (ep == nullptr) {
      if (!expects(peer)) return false;
      early_.push_back({peer, message});
      return true;
    }
    return sends_.post(ep, peer, message);
  }

  // One side calls. The other one waits for that, as its endpoint then uses the same connection,
  // and need not be able to reach the caller. When nobody calls, it does so itself.
  bool expects(PeerId peer) const {
    return std::any_of(expected_.begin(), expected_.end(),
                       [&](const Expected& one) { return one.peer == peer; });
  }

  void answerCalls() {
    for (std::size_t i = 0; i < expected_.size();) {
      const bool called = endpoints_.heard(expected_[i].process);
      if (!called && Clock::now() < expected_[i].until) {
        ++i;
        continue;
      }
      const Expected one = std::move(expected_[i]);
      expected_.erase(expected_.begin() + static_cast<std::ptrdiff_t>(i));
      try {
        open(one.peer, called || one.to.announced.empty() ? one.to.own : one.to.announced);
      } catch (const std::exception& error) {
        broken_.emplace_back(one.peer, error.what());
        sendEarly(one.peer);
      }
    }
  }

  void open(PeerId peer, const Bytes& address) {
    endpoints_.open(worker_of_.at(peer)->get(), peer, address);
    post(peer, {});  // it learns of a connection that its UCX has accepted
    sendEarly(peer);
  }

  void sendEarly(PeerId peer) {
    for (const Early& early : std::exchange(early_, {})) {
      if (early.peer != peer) {
        early_.push_back(early);
      } else if (!post(peer, early.message)) {
        onSendDone(peer, early.message.tag, early.message.token, false);
      }
    }
  }

  // Only where UCX has nothing better than TCP.
  void wantStream(PeerId peer) {
    if (endpoints_.get(peer) == nullptr || streamless_.erase(peer) == 0) return;
    const auto way = endpoints_.wayTo(peer);
    if (way && way->transport == "tcp") observer_.onStreamWanted(peer);
  }

  void onSendDone(PeerId peer, Tag tag, SendToken token, bool delivered) noexcept {
    runGuarded([&] {
      if (tag.kind == Kind::numbered) return rdma_.onSendDone(peer, tag.number, delivered);
      if (token != kOwn) observer_.onSendDone(token, delivered);
    });
  }

  void noteClose() { drain_until_ = Clock::now() + kDrainTime; }

  // Nothing may be thrown through UCX: progress() throws it on.
  template <class Action>
  void runGuarded(Action action) noexcept {
    try {
      action();
    } catch (...) {
      if (!failed_) failed_ = std::current_exception();
    }
  }
  void rethrow() {
    if (failed_) std::rethrow_exception(std::exchange(failed_, nullptr));
  }

  void onReceive(std::span<const std::byte> message, std::span<const std::byte> payload) noexcept {
    Preamble preamble;
    if (message.size() < sizeof preamble) return;
    std::memcpy(&preamble, message.data(), sizeof preamble);
    const PeerId* peer = endpoints_.peerOf(preamble.sender);
    if (peer == nullptr || !rdma_.onReceive(*peer, preamble.tag)) return;
    const auto header = message.subspan(sizeof preamble);
    if (header.empty()) {
      if (!payload.empty() && uses_streams_) runGuarded([&] { streams_.hear(*peer, payload); });
      return;
    }
    received_ += payload.size();
    runGuarded([&] {
      if (payload.size() >= engine::kWorthHolding && preamble.tag.kind == Kind::plain)
        wantStream(*peer);
      observer_.onMessage(*peer, header, payload);
    });
  }

  Config config_;
  engine::TransportObserver& observer_;
  // A stream follows the control connection, which may not use the devices that the user has
  // chosen.
  const bool uses_streams_ = !userHasSetTcp() && !userHasSetDevices(config_.rdma.host);
  const std::uint64_t refused_before_ = refusedConnections();
  tcp::Streams streams_;  // before the workers, which use its epoll
  Sends sends_;
  RdmaLinks rdma_;
  std::vector<std::unique_ptr<Worker>> workers_;
  std::unordered_map<ProcessId, engine::Route> routes_;
  std::unordered_map<PeerId, Worker*> worker_of_;
  EndpointTable endpoints_;
  Clock::time_point drain_until_{};
  std::exception_ptr failed_;
  std::uint64_t sent_ = 0;  // payload bytes
  std::uint64_t received_ = 0;
  std::vector<std::pair<PeerId, std::string>> broken_;
  std::unordered_set<PeerId> reported_;    // as broken
  std::unordered_set<PeerId> streamless_;  // have not needed a stream yet
  std::vector<Expected> expected_;
  std::vector<Early> early_;
};

}  // namespace

std::unique_ptr<engine::Transport> makeTransport(Config config,
                                                 engine::TransportObserver& observer) {
  return std::make_unique<UcxTransport>(std::move(config), observer);
}

}  // namespace papilio::ucx
