#include "shm_transport/shm_transport.hpp"

#include <sys/epoll.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <deque>
#include <stdexcept>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "shm_transport/link.hpp"
#include "shm_transport/no_lane.hpp"

namespace papilio::shm {

namespace {

constexpr int kBatch = 32;  // messages from one peer before the others are looked at
// Without a sleep, the other lane's descriptor is looked at once in so many calls.
constexpr unsigned kLookEvery = 32;
constexpr Duration kLookForEnds = 10ms;
// Pages of peers' segments that are mapped here count as resident memory of this process.
constexpr std::uint64_t kMappedBytes = 80ULL << 20;

// What a process has to have before it can offer the lane; throws std::runtime_error.
struct Resources {
  OwnSegment segment;
  Doorbell bell;
  Doorbell waiter_bell;
  int epoll = epoll_create1(EPOLL_CLOEXEC);

  explicit Resources(int other_fd) {
    for (const int fd : {other_fd, bell.readFd()}) {
      if (fd < 0) continue;
      epoll_event event{EPOLLIN, {}};
      event.data.fd = fd;
      if (epoll >= 0 && epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event) == 0) continue;
      const std::string why = std::strerror(errno);
      if (epoll >= 0) close(epoll);
      throw std::runtime_error("watching the lanes (epoll): " + why);
    }
  }
  ~Resources() { close(epoll); }
  Resources(const Resources&) = delete;
  Resources& operator=(const Resources&) = delete;
};

// It also observes the other lane, whose end is not that of peers that share memory.
class ShmTransport final : public engine::Transport, public engine::TransportObserver {
 public:
  ShmTransport(Config config, engine::TransportObserver& observer, const LaneOpener& other)
      : config_(std::move(config)), observer_(observer) {
    openOther(other);
    openOwn();
    for (std::uint32_t slot = kSlots; slot-- > 0;) free_slots_.push_back(slot);
  }

  std::vector<std::byte> localAddress() const override {
    if (!resources_) return join(std::nullopt, other_->localAddress());
    Address own;
    own.host_id = config_.host_id;
    own.pid = static_cast<std::uint32_t>(getpid());
    own.segment_fd = segment().fd();
    own.bell_fd = resources_->bell.writeFd();
    own.waiter_bell_fd = resources_->waiter_bell.writeFd();
    own.nonce = segment().nonce();
    return join(own, other_->localAddress());
  }

  void connect(PeerId peer, ProcessId process, std::span<const std::byte> address) override {
    const Parts parts = split(address);
    std::string why = "it has none";
    if (parts.own && parts.own->host_id != config_.host_id) why = "it is on another host";
    const bool near = resources_ && parts.own && parts.own->host_id == config_.host_id;
    if (!near || !map(peer, process, *parts.own, why)) unmapped_[peer] = why;
    other_quiet_ = false;
    other_->connect(peer, process, parts.other_lane);
  }

  void disconnect(PeerId peer, bool process_is_dead) override {
    other_quiet_ = false;
    other_->disconnect(peer, process_is_dead);
    const auto it = links_.find(peer);
    if (it == links_.end()) return;
    Link& link = *it->second;
    // What a dead process had finished publishing is whole, and counts.
    if (process_is_dead && link.open()) {
      while (receive(link) != 0) {
      }
    }
    link.stopReading();
    if (!process_is_dead) return;  // it may still read what is pending
    release(link);
    segment().control().directory[link.slot()].store(0);
    free_slots_.push_back(link.slot());
    std::erase(order_, peer);
    links_.erase(it);
  }

  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token) override {
    const auto it = links_.find(peer);
    if (it != links_.end() && it->second->open() && it->second->broken().empty()) {
      if (it->second->publish(header, payload, token)) {
        sent_ += payload.size();
        return true;
      }
    }
    other_quiet_ = false;
    if (it == links_.end() || !it->second->usable()) {
      return other_->send(peer, header, payload, token);
    }
    // It has no room, or the peer has not mapped this process yet.
    const Waiting message{peer, header, payload, token};
    if (!alone_.contains(peer)) {
      lent_.emplace(token, message);
      if (other_->send(peer, header, payload, token)) return true;
      lent_.erase(token);
    }
    return await(message);
  }

  // Shared memory is the host's.
  bool reachesDevices() const override { return other_->reachesDevices(); }
  bool sendFromDevice(PeerId peer, std::span<const std::byte> header,
                      std::span<const std::byte> payload, const engine::DeviceArena& memory,
                      SendToken token) override {
    other_quiet_ = false;
    return other_->sendFromDevice(peer, header, payload, memory, token);
  }

  bool sendFrame(PeerId peer, std::span<const std::byte> frame, bool urgent) override {
    const auto it = links_.find(peer);
    return it != links_.end() && it->second->open() && it->second->broken().empty() &&
           it->second->publishFrame(frame, urgent);
  }

  bool readsInPlace(PeerId peer) const override {
    const auto it = links_.find(peer);
    return it != links_.end() && it->second->reading();
  }

  // The peer may hold contributions until those of others have come. Credits bound them; room for
  // less than these, and for the results beside them, would let two senders wait for each other's.
  std::uint64_t window(PeerId peer) const override {
    return readsInPlace(peer) ? 4ULL << 20 : other_->window(peer);
  }

  bool detour(PeerId peer) override { return !links_.contains(peer) && other_->detour(peer); }

  std::shared_ptr<const void> hold(std::span<const std::byte> payload) override {
    const bool current = reported_ != nullptr && payload.data() == reported_payload_;
    return current ? reported_->hold() : nullptr;
  }

  std::shared_ptr<const void> refer(std::span<const std::byte> payload) override {
    const bool current = reported_ != nullptr && payload.data() == reported_payload_;
    return current ? reported_->memory() : nullptr;
  }

  std::uint32_t progress() override {
    look();
    std::uint32_t events = 0;
    std::vector<PeerId> ended;
    for (std::size_t i = 0; i < order_.size(); ++i) {
      const auto it = links_.find(order_[i]);
      if (it == links_.end()) continue;
      if (it->second->takeEnd()) ended.push_back(order_[i]);
      events += serve(*it->second);
    }
    events += sendWaiting();
    giveUpOnClosed();
    if (events != 0) boundPages();
    std::vector<std::pair<PeerId, std::string>> errors;
    errors.swap(errors_);
    for (const auto& [peer, why] : errors) observer_.onPeerError(peer, why);
    for (const PeerId peer : ended) observer_.onPeerEnded(peer);
    events += static_cast<std::uint32_t>(errors.size() + ended.size());
    return other_quiet_ ? events : events + other_->progress();
  }

  int eventFd() const override { return resources_ ? resources_->epoll : other_->eventFd(); }

  bool arm() override { return armFor(Sleeper::progress); }
  bool armIdle() override { return armFor(Sleeper::idle); }
  bool armWaiter() override { return armFor(Sleeper::waiter); }
  int waiterFd() const override { return resources_ ? resources_->waiter_bell.readFd() : -1; }

  std::string laneName(PeerId peer) const override {
    if (readsInPlace(peer)) return "shm";
    return other_->laneName(peer);
  }

  // An end rings no doorbell.
  Duration longestSleep() const override {
    return links_.empty() ? other_->longestSleep() : kLookForEnds;
  }

  engine::Arena* arena() override { return resources_ ? &segment() : nullptr; }

  void addStats(std::map<std::string, double>& out) const override {
    out["bytes.shm.sent"] += static_cast<double>(sent_);
    out["bytes.shm.received"] += static_cast<double>(received_);
    other_->addStats(out);
  }

  bool shutdown(std::uint32_t limit_ms) override {
    // Peers that live on can still read what was published: nothing of it changes any more.
    closing_ = true;
    if (resources_) segment().freeze();
    for (auto& [peer, link] : links_) release(*link);
    for (const auto& message : std::exchange(waiting_, {})) {
      observer_.onSendDone(message.token, false);
    }
    return other_->shutdown(limit_ms);
  }

 private:
  struct Waiting {
    PeerId peer;
    std::span<const std::byte> header;
    std::span<const std::byte> payload;
    SendToken token;
  };

  // What the other lane reports.
  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override {
    observer_.onMessage(from, header, payload);
  }
  engine::DeviceArena* arenaFor(PeerId from, std::span<const std::byte> header) override {
    return observer_.arenaFor(from, header);
  }
  void onDeviceMessage(PeerId from, std::span<const std::byte> header,
                       const engine::DevicePayload& payload) override {
    observer_.onDeviceMessage(from, header, payload);
  }
  void onLaneFrame(PeerId from, std::span<const std::byte> frame) override {
    observer_.onLaneFrame(from, frame);
  }
  void onPeerEnded(PeerId peer) override { observer_.onPeerEnded(peer); }
  void onSendDone(SendToken token, bool delivered) override {
    const auto message = lent_.empty() ? decltype(lent_)::node_type{} : lent_.extract(token);
    if (!delivered && message && !closing_ && await(message.mapped())) return;
    observer_.onSendDone(token, delivered);
  }
  void onPeerError(PeerId peer, const std::string& why) override {
    const auto it = links_.find(peer);
    if (it != links_.end() && it->second->usable()) {
      alone_.insert(peer);
      unopened_.emplace_back(peer, std::chrono::steady_clock::now() + config_.opens_within);
      if (config_.log && has_other_) {
        config_.log("only shared memory with a peer of this host, the other lane broke: " + why);
      }
      return;
    }
    const auto reason = unmapped_.find(peer);
    const bool explain = !has_other_ && reason != unmapped_.end();
    observer_.onPeerError(
        peer, explain ? "no shared memory with it (" + reason->second + "), and " + why : why);
  }

  void openOther(const LaneOpener& other) {
    std::string why = "transport='shm'";
    try {
      if (config_.use != Use::only) other_ = other(*this);
    } catch (const std::runtime_error& error) {
      if (config_.use == Use::never) throw;
      why = error.what();
      if (config_.log) config_.log("nothing but shared memory: " + why);
    }
    has_other_ = other_ != nullptr;
    if (!has_other_) other_ = std::make_unique<NoLane>(why, *this);
  }

  void openOwn() {
    try {
      if (config_.use != Use::never) resources_ = std::make_unique<Resources>(other_->eventFd());
    } catch (const std::runtime_error& error) {
      if (!has_other_) throw;
      if (config_.log) config_.log(std::string("no shared memory lane: ") + error.what());
    }
  }

  void say(Sleeper who) {
    sleep_ = nextSleep(sleep_, who);
    segment().control().sleep.store(sleep_);
  }

  bool armFor(Sleeper who) {
    if (!resources_) return other_->arm();
    const bool idles = who == Sleeper::idle;
    if (idles) {
      for (auto& [peer, link] : links_) link->beginIdling();
    }
    if (idles || sleeperOf(sleep_) != who) say(who);
    bool ready = !errors_.empty();
    for (auto& [peer, link] : links_) {
      link->urge();
      ready = (idles ? link->pollBeforeIdling() : link->pollBeforeSleep()) || ready;
    }
    if (!ready && !other_quiet_) other_quiet_ = other_->arm();
    if (!ready && other_quiet_) return true;
    say(Sleeper::nobody);
    return false;
  }

  // Shared memory is to take it, later. False: it can not.
  bool await(const Waiting& message) {
    const auto it = links_.find(message.peer);
    if (it == links_.end() || !it->second->usable()) return false;
    if (!message.payload.empty() && segment().offsetOf(message.payload) == 0) {
      errors_.emplace_back(message.peer, "data outside of shared memory, and no other lane to it");
      return false;
    }
    waiting_.push_back(message);
    return true;
  }

  // Peers without another lane that have not mapped this process.
  void giveUpOnClosed() {
    if (unopened_.empty()) return;
    const auto now = std::chrono::steady_clock::now();
    std::erase_if(unopened_, [&](const auto& entry) {
      const auto it = links_.find(entry.first);
      if (it == links_.end() || it->second->open()) return true;
      if (now < entry.second) return false;
      errors_.emplace_back(entry.first,
                           "it has not mapped the shared memory of this process, and "
                           "there is no other lane to it");
      return true;
    });
  }

  OwnSegment& segment() { return resources_->segment; }
  const OwnSegment& segment() const { return resources_->segment; }

  bool map(PeerId peer, ProcessId process, const Address& address, std::string& why) {
    if (free_slots_.empty()) {
      why = "all slots of the segment are taken";
      return false;
    }
    const std::uint32_t slot = free_slots_.back();
    try {
      auto link = std::make_shared<Link>(peer, config_.self, address, segment(), slot);
      segment().control().directory[slot].store(process.value);
      link->wake();
      links_[peer] = std::move(link);
    } catch (const std::runtime_error& error) {
      why = error.what();
      if (config_.log) config_.log("no shared memory with a peer of this host: " + why);
      return false;
    }
    free_slots_.pop_back();
    order_.push_back(peer);
    return true;
  }

  // Ends a sleep, and finds out whether the other lane has something: to progress it each time, and
  // to arm it before each sleep, would cost system calls for a lane that is mostly idle.
  void look() {
    if (!resources_) return;
    const Sleeper slept = sleeperOf(sleep_);
    if (slept != Sleeper::nobody) say(Sleeper::nobody);
    if (slept == Sleeper::waiter) resources_->waiter_bell.drain();
    if (slept == Sleeper::nobody && ++unseen_ < kLookEvery) return;
    unseen_ = 0;
    std::array<epoll_event, 2> ready;
    const int count = epoll_wait(resources_->epoll, ready.data(), ready.size(), 0);
    for (int i = 0; i < count; ++i) {
      if (ready[static_cast<std::size_t>(i)].data.fd == resources_->bell.readFd()) {
        resources_->bell.drain();
      } else {
        other_quiet_ = false;
      }
    }
  }

  std::uint32_t serve(Link& link) {
    const bool known = link.reading();
    if (!link.open()) return 0;
    std::uint32_t events = known ? 0 : 1;
    for (SendToken token; link.takeDone(token); ++events) observer_.onSendDone(token, true);
    return events + receive(link);
  }

  std::uint32_t receive(Link& link) {
    std::uint32_t events = 0;
    Entry entry;
    std::span<const std::byte> payload;
    while (events < kBatch && link.next(entry, payload)) {
      const std::span<const std::byte> header{entry.header.data(), entry.header_bytes};
      if (entry.is_frame != 0) {
        observer_.onLaneFrame(link.peer(), header);
      } else {
        reported_ = &link;
        reported_payload_ = payload.data();
        observer_.onMessage(link.peer(), header, payload);
      }
      received_ += payload.size();
      link.onHandled();
      ++events;
    }
    reported_ = nullptr;
    if (events != 0) link.settle();
    if (!link.broken().empty() && link.reading()) {
      link.stopReading();
      errors_.emplace_back(link.peer(), "its shared memory is damaged: " + link.broken());
    }
    return events;
  }

  // Sends that will not be taken any more.
  void release(Link& link) {
    for (SendToken token; link.takePending(token);) observer_.onSendDone(token, false);
  }

  // What was sent before the peer had mapped this process, and has no other lane.
  std::uint32_t sendWaiting() {
    if (waiting_.empty()) return 0;
    std::uint32_t events = 0;
    std::deque<Waiting> waiting;
    waiting.swap(waiting_);
    for (const auto& message : waiting) {
      const auto it = links_.find(message.peer);
      const bool gone = it == links_.end() || !it->second->usable();
      if (gone) {
        observer_.onSendDone(message.token, false);
      } else if (!it->second->open() ||
                 !it->second->publish(message.header, message.payload, message.token)) {
        waiting_.push_back(message);
        continue;
      }
      ++events;
    }
    return events;
  }

  void boundPages() {
    while (mappedBytes() > kMappedBytes) {
      for (auto& [peer, link] : links_) link->forgetPages();
    }
  }

  std::uint64_t mappedBytes() const {
    std::uint64_t out = 0;
    for (const auto& [peer, link] : links_) out += link->mappedBytes();
    return out;
  }

  Config config_;
  engine::TransportObserver& observer_;
  std::unique_ptr<engine::Transport> other_;
  bool has_other_ = false;                // else it reaches nobody
  std::unique_ptr<Resources> resources_;  // none: only the other lane
  std::unordered_map<PeerId, std::shared_ptr<Link>> links_;
  std::vector<PeerId> order_;
  std::vector<std::uint32_t> free_slots_;
  std::vector<std::pair<PeerId, std::string>> errors_;
  std::deque<Waiting> waiting_;
  // For peers that share memory, but with the other lane now: it may fail.
  std::unordered_map<SendToken, Waiting> lent_;
  std::unordered_set<PeerId> alone_;  // those have only shared memory
  std::vector<std::pair<PeerId, std::chrono::steady_clock::time_point>> unopened_;  // until when
  std::unordered_map<PeerId, std::string> unmapped_;  // why there is no shared memory
  bool closing_ = false;
  Link* reported_ = nullptr;  // whose message is being handled
  const std::byte* reported_payload_ = nullptr;
  std::uint64_t sleep_ = 0;   // as in the segment
  bool other_quiet_ = false;  // armed, and nothing seen on its descriptor since
  unsigned unseen_ = 0;       // calls of look() since it looked
  std::uint64_t sent_ = 0;
  std::uint64_t received_ = 0;
};

}  // namespace

std::unique_ptr<engine::Transport> makeTransport(Config config, engine::TransportObserver& observer,
                                                 const LaneOpener& other) {
  return std::make_unique<ShmTransport>(std::move(config), observer, other);
}

}  // namespace papilio::shm
