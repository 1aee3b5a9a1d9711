#include "ucx_transport/ucx_transport.hpp"

#include <poll.h>

#include <algorithm>
#include <array>
#include <chrono>
#include <cstring>
#include <exception>
#include <unordered_set>
#include <utility>

#include "core/wire.hpp"
#include "tcp_transport/sockets.hpp"
#include "tcp_transport/streams.hpp"
#include "ucx_transport/device_payloads.hpp"
#include "ucx_transport/endpoint_table.hpp"
#include "ucx_transport/lane_address.hpp"
#include "ucx_transport/settings.hpp"
#include "ucx_transport/worker.hpp"

namespace papilio::ucx {

namespace {

using engine::SendToken;

// In front of every header: who sends. Endpoints of the receiving side do not tell.
constexpr std::size_t kPreamble = sizeof(std::uint64_t);
constexpr std::size_t kMaxHeader = kPreamble + kMaxEncodedHeader;
constexpr int kProgressBatch = 64;
// Of a message that is nobody's but this room's.
constexpr SendToken kOwn = ~SendToken{0};
// Sends of a closed endpoint completed within 25 ms in all measurements.
constexpr auto kDrainTime = std::chrono::milliseconds(200);
constexpr auto kCallsWithin = std::chrono::seconds(1);

class UcxTransport final : public engine::Transport {
 public:
  UcxTransport(Config config, engine::TransportObserver& observer)
      : config_(std::move(config)),
        observer_(observer),
        streams_(observer, config_.max_payload,
                 [this](PeerId peer, std::span<const std::byte> told) {
                   postEagerly(peer, {}, told, kOwn);
                 }) {
    // Here, because later workers open during a handshake, which cannot wait.
    if (config_.port != 0) awaitPort(config_.port);
    addWorker({config_.net_devices, ""});
  }

  ~UcxTransport() override {
    if (busy() == 0) return;
    // UCX still uses memory of what did not drain: destroying the worker under it could crash.
    // Shutdown comes at the end of the process's use of the lane, so keep it instead.
    for (auto& worker : workers_) static_cast<void>(worker.release());
    static_cast<void>(new std::deque<Slot>(std::move(slots_)));
  }

  std::vector<std::byte> localAddress() const override { return pack(workers_.front()->address()); }

  std::vector<std::byte> setRoute(ProcessId process, const engine::Route& route) override {
    routes_[process] = route;
    try {
      return pack(workerOn(route).address());
    } catch (const std::runtime_error&) {
      return {};  // connect() fails in the same way, and reports why
    }
  }

  void connect(PeerId peer, ProcessId process, std::span<const std::byte> address) override {
    endpoints_.know(peer, process);
    try {
      Worker& worker = workerOn(routes_[process]);
      worker_of_[peer] = &worker;
      LaneAddress to = unpack(address);
      const bool calls =
          std::tie(worker.address().socket, config_.self) > std::tie(to.socket, process);
      if (calls) {
        open(peer, to.announced.empty() ? to.own : to.announced);
      } else {
        expected_.push_back({peer, process, std::move(to), Clock::now() + kCallsWithin});
        // Who has chosen its ports is to be reached at no other.
        if (uses_streams_ && config_.port == 0 && config_.announce.empty()) unoffered_.insert(peer);
      }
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
      noteClose();
    } else {
      endpoints_.retire(peer);
      streams_.retire(peer);
    }
  }

  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token) override {
    if (header.size() > kMaxEncodedHeader) return false;
    if (streams_.send(peer, header, payload, token)) return true;
    if (payload.size() >= kWorthHolding) offerStream(peer);
    return postEagerly(peer, header, payload, token);
  }

  std::shared_ptr<const void> hold(std::span<const std::byte> payload) override {
    return streams_.hold(payload);
  }
  std::shared_ptr<const void> refer(std::span<const std::byte> payload) override {
    return streams_.hold(payload);
  }

  bool reachesDevices() const override { return config_.devices.has_value(); }

  // The receiver fetches it: only that says where it is to go.
  bool sendFromDevice(PeerId peer, std::span<const std::byte> header,
                      std::span<const std::byte> payload, const DeviceArena& memory,
                      SendToken token) override {
    ucp_request_param_t param{};
    param.flags = UCP_AM_SEND_FLAG_RNDV;
    const auto worker = worker_of_.find(peer);
    if (worker == worker_of_.end()) return false;
    if (worker->second->devices().describe(memory, payload.data(), param)) {
      return post(peer, header, payload, token, param);
    }
    broken_.emplace_back(peer, "UCX can not use the memory of the device here; gpu_direct='off'");
    return false;
  }

  bool detour(PeerId peer) override {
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
    if (endpoints_.takeConnected()) adoptConnections();
    if (!expected_.empty()) answerCalls();
    events += streams_.progress(broken_);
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
      if (reported_.insert(peer).second) observer_.onPeerError(peer, why);
    }
    endpoints_.reap();
    return events;
  }

  int eventFd() const override { return streams_.eventFd(); }

  bool arm() override {
    // While an endpoint closes, UCX reports no events for the discarded work, not even when the
    // close itself claims to be done: keep progressing.
    if (!endpoints_.reap() || (busy() != 0 && Clock::now() < drain_until_)) return false;
    if (failed_ || !broken_.empty() || endpoints_.hasFailures()) return false;
    if (!expected_.empty()) return false;  // not for long
    return std::ranges::all_of(workers_, [](const auto& worker) {
      return library.ucp_worker_arm(worker->get()) == UCS_OK;
    });
  }

  std::string laneName(PeerId peer) const override {
    const auto way = endpoints_.wayTo(peer);
    if (way) return "ucx " + way->transport + "/" + way->device;
    const bool some = endpoints_.get(peer) != nullptr || expects(peer) || streams_.stands(peer);
    return some ? "ucx" : "none";
  }

  void addStats(std::map<std::string, double>& out) const override {
    const StreamCommons& streams = streams_.counts();
    out["bytes.ucx.sent"] += static_cast<double>(sent_ + streams.sent);
    out["bytes.ucx.received"] += static_cast<double>(received_ + streams.received);
    out["bytes.stream.sent"] += static_cast<double>(streams.sent);
    out["bytes.stream.lent"] += static_cast<double>(streams.lent);
  }

  bool shutdown(std::uint32_t limit_ms) override {
    const auto end = std::chrono::steady_clock::now() + std::chrono::milliseconds(limit_ms);
    endpoints_.closeAll();
    streams_.closeAll();
    for (const Early& message : std::exchange(early_, {})) report(message.token, false);
    bool drained = false;
    while (!drained && std::chrono::steady_clock::now() < end) {
      const bool idle = !progressWorkers();
      drained = endpoints_.reap() && busy() == 0;
      // Closing goes on without events; waits of a millisecond leave the core to the others.
      pollfd event{eventFd(), POLLIN, 0};
      if (idle && !drained) poll(&event, 1, 1);
    }
    return drained;
  }

 private:
  using Clock = std::chrono::steady_clock;
  struct Slot {
    UcxTransport* transport = nullptr;
    SendToken token = 0;
    std::array<std::byte, kMaxHeader> header;
  };

  struct Expected {  // to call
    PeerId peer;
    ProcessId process;
    LaneAddress to;
    Clock::time_point until;
  };
  struct Early {  // sent to such a peer
    PeerId peer;
    std::span<const std::byte> header;
    std::span<const std::byte> payload;
    SendToken token;
    ucp_request_param_t param;
  };

  Worker& workerOn(const engine::Route& route) {
    if (route.address.empty() || userHasSetDevices()) return *workers_.front();
    for (const auto& worker : workers_) {
      if (worker->route().address == route.address) return *worker;
    }
    return addWorker(route);
  }

  Worker& addWorker(const engine::Route& route) {
    return *workers_.emplace_back(std::make_unique<Worker>(
        config_, route, streams_.eventFd(), std::bind_front(&UcxTransport::onReceive, this),
        [this](PeerId from, std::span<const std::byte> header, const DevicePayload& payload) {
          received_ += payload->size();
          runGuarded([&] { observer_.onDeviceMessage(from, header, payload); });
        }));
  }

  bool progressWorkers() {
    unsigned events = 0;
    for (const auto& worker : workers_) events += library.ucp_worker_progress(worker->get());
    return events != 0;
  }

  // `param` says of what kind the payload is.
  bool post(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token, ucp_request_param_t& param) {
    ucp_ep_h ep = endpoints_.get(peer);
    if (header.size() > kMaxHeader - kPreamble) return false;
    if (ep == nullptr) {
      if (!expects(peer)) return false;
      early_.push_back({peer, header, payload, token, param});
      return true;
    }
    Slot& slot = takeSlot(token);
    std::memcpy(slot.header.data(), &config_.self.value, kPreamble);
    if (!header.empty()) std::memcpy(slot.header.data() + kPreamble, header.data(), header.size());
    param.op_attr_mask |= UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA |
                          UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_DATATYPE;
    param.datatype = ucp_dt_make_contig(1);
    param.cb.send = &UcxTransport::onSent;
    param.user_data = &slot;
    ++pending_;
    const ucs_status_ptr_t request =
        library.ucp_am_send_nbx(ep, kMessageId, slot.header.data(), kPreamble + header.size(),
                                payload.data(), payload.size(), &param);
    const bool refused = UCS_PTR_IS_ERR(request);
    if (!refused && token != kOwn) sent_ += payload.size();
    if (UCS_PTR_IS_PTR(request)) return true;  // onSent will run
    freeSlot(slot);
    if (!refused) report(token, true);
    return !refused;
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
    postEagerly(peer, {}, {}, kOwn);  // it learns of a connection that its UCX has accepted
    sendEarly(peer);
  }

  void sendEarly(PeerId peer) {
    for (Early& message : std::exchange(early_, {})) {
      if (message.peer != peer) {
        early_.push_back(message);
      } else if (!post(peer, message.header, message.payload, message.token, message.param)) {
        report(message.token, false);
      }
    }
  }

  // On the interface that UCX has chosen, and only where that is no better than TCP.
  void offerStream(PeerId peer) {
    if (endpoints_.get(peer) == nullptr || unoffered_.erase(peer) == 0) return;
    const auto way = endpoints_.wayTo(peer);
    if (!way || way->transport != "tcp") return;
    const auto address = addressOf(way->device, worker_of_.at(peer)->sockets());
    if (address) streams_.offer(peer, *address);
  }

  bool postEagerly(PeerId peer, std::span<const std::byte> header,
                   std::span<const std::byte> payload, SendToken token) {
    ucp_request_param_t param{};
    param.op_attr_mask = UCP_OP_ATTR_FIELD_MEMORY_TYPE;
    param.memory_type = UCS_MEMORY_TYPE_HOST;
    param.flags = UCP_AM_SEND_FLAG_EAGER;
    return post(peer, header, payload, token, param);
  }

  void report(SendToken token, bool delivered) {
    if (token != kOwn) observer_.onSendDone(token, delivered);
  }

  // Sends and payloads under way.
  std::uint64_t busy() const {
    std::uint64_t out = pending_;
    for (const auto& worker : workers_) out += worker->devices().open();
    return out;
  }

  void noteClose() { drain_until_ = Clock::now() + kDrainTime; }

  Slot& takeSlot(SendToken token) {
    if (free_.empty()) free_.push_back(&slots_.emplace_back());
    Slot& slot = *free_.back();
    free_.pop_back();
    slot.transport = this;
    slot.token = token;
    return slot;
  }

  void freeSlot(Slot& slot) {
    --pending_;
    free_.push_back(&slot);
  }

  static void onSent(void* request, ucs_status_t status, void* user_data) noexcept {
    Slot& slot = *static_cast<Slot*>(user_data);
    UcxTransport& self = *slot.transport;
    const SendToken token = slot.token;
    self.freeSlot(slot);
    library.ucp_request_free(request);
    self.runGuarded([&] { self.report(token, status == UCS_OK); });
  }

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

  ucs_status_t onReceive(Worker& worker, std::span<const std::byte> message, void* data,
                         std::size_t size, bool waits) noexcept {
    const ucs_status_t dropped = waits ? UCS_ERR_REJECTED : UCS_OK;
    if (message.size() < kPreamble) return dropped;
    std::uint64_t process;
    std::memcpy(&process, message.data(), kPreamble);
    const PeerId* peer = endpoints_.peerOf(ProcessId{process});
    if (peer == nullptr) return dropped;
    const auto header = message.subspan(kPreamble);
    const std::span payload(static_cast<const std::byte*>(data), size);
    if (header.empty()) {
      if (waits || size == 0 || !uses_streams_) return dropped;
      runGuarded([&] { streams_.hear(*peer, payload); });
      return UCS_OK;
    }
    if (waits) return fetch(worker.devices(), *peer, header, data, size);
    received_ += size;
    runGuarded([&] {
      if (size >= kWorthHolding) offerStream(*peer);
      observer_.onMessage(*peer, header, payload);
    });
    return UCS_OK;
  }

  // The payload is in the memory of the sender's device. Nothing but devices sends like that.
  ucs_status_t fetch(DevicePayloads& devices, PeerId from, std::span<const std::byte> header,
                     void* descriptor, std::size_t size) noexcept {
    ucs_status_t answer = UCS_ERR_REJECTED;
    if (size == 0 || size > config_.max_payload) return answer;
    runGuarded([&] {
      DeviceArena* memory = observer_.arenaFor(from, header);
      if (memory != nullptr) answer = devices.fetch(from, header, descriptor, size, *memory);
    });
    return answer;
  }

  Config config_;
  engine::TransportObserver& observer_;
  // Payloads of devices go by UCX, so there its endpoint is what counts.
  const bool uses_streams_ = !config_.devices && !userHasSetTcp();
  Streams streams_;  // before the workers, which use its epoll
  std::vector<std::unique_ptr<Worker>> workers_;
  std::unordered_map<ProcessId, engine::Route> routes_;
  std::unordered_map<PeerId, Worker*> worker_of_;
  EndpointTable endpoints_;
  Clock::time_point drain_until_{};
  std::exception_ptr failed_;
  std::uint64_t pending_ = 0;
  std::uint64_t sent_ = 0;  // payload bytes
  std::uint64_t received_ = 0;
  std::deque<Slot> slots_;  // stable addresses: UCX reads headers out of them
  std::vector<Slot*> free_;
  std::vector<std::pair<PeerId, std::string>> broken_;
  std::unordered_set<PeerId> reported_;   // as broken
  std::unordered_set<PeerId> unoffered_;  // are to get the offer of a stream, when it is of use
  std::vector<Expected> expected_;
  std::vector<Early> early_;
};

}  // namespace

std::unique_ptr<engine::Transport> makeTransport(Config config,
                                                 engine::TransportObserver& observer) {
  return std::make_unique<UcxTransport>(std::move(config), observer);
}

}  // namespace papilio::ucx
