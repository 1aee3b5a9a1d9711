#include "shm_transport/shm_transport.hpp"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <deque>
#include <stdexcept>
#include <unordered_map>
#include <unordered_set>
#include <utility>

#include "shm_transport/common_memory.hpp"
#include "shm_transport/link.hpp"
#include "shm_transport/no_transport.hpp"
#include "shm_transport/wakers.hpp"

namespace papilio::shm {

namespace {

constexpr int kBatch = 32;  // messages from one peer before the others are looked at
// Without a sleep, the other transport's descriptor is looked at once in so many calls.
constexpr unsigned kLookEvery = 256;
constexpr Duration kLookForEnds = 10ms;
// Pages of peers' segments that are mapped here count as resident memory of this process.
constexpr std::uint64_t kMappedBytes = 80ULL << 20;

// It also observes the other transport, whose end is not that of peers that share memory.
class ShmTransport final : public engine::Transport, public engine::TransportObserver {
 public:
  ShmTransport(Config config, engine::TransportObserver& observer, const TransportOpener& other)
      : config_(std::move(config)), observer_(observer) {
    openOther(other);
    wakers_.emplace(other_->eventFd());
    openOwn();
    for (std::uint32_t slot = kSlots; slot-- > 0;) free_slots_.push_back(slot);
  }

  std::vector<std::byte> localAddress() const override {
    return join(ownAddress(), other_->localAddress());
  }
  std::vector<std::byte> setRoute(ProcessId process, const engine::Route& route) override {
    return join(ownAddress(), stirOther().setRoute(process, route));
  }

  void connect(PeerId peer, ProcessId process, std::span<const std::byte> address) override {
    const Parts parts = split(address);
    std::string why = "it has none";
    if (parts.own && parts.own->host_id != config_.host_id) why = "it is on another host";
    const bool near = segment_ && parts.own && parts.own->host_id == config_.host_id;
    if (!near || !map(peer, process, *parts.own, why)) unmapped_[peer] = why;
    stirOther().connect(peer, process, parts.other_transport);
    has_new_peer_ = true;
  }

  void disconnect(PeerId peer, bool process_is_dead) override {
    stirOther().disconnect(peer, process_is_dead);
    const auto it = links_.find(peer);
    if (it == links_.end()) return;
    Link& link = *it->second;
    // What a dead process had finished publishing is whole, and counts.
    if (process_is_dead && link.open()) {
      while (receive(link) != 0) {
      }
    }
    link.stopReading();
    if (process_is_dead) remove(peer);  // a live process may still read what is pending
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
    if (it == links_.end() || !it->second->usable()) {
      return stirOther().send(peer, header, payload, token);
    }
    // It has no room, or the peer has not mapped this process yet.
    const Waiting message{peer, header, payload, token};
    if (!alone_.contains(peer)) {
      lent_.emplace(token, message);
      if (stirOther().send(peer, header, payload, token)) return true;
      lent_.erase(token);
    }
    return await(message);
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

  std::unique_ptr<engine::CommonMemory> makeCommon(std::uint64_t bytes) override {
    return shm::makeCommon(bytes);
  }
  std::unique_ptr<engine::CommonMemory> openCommon(PeerId peer, std::uint32_t handle,
                                                   std::uint64_t bytes) override {
    const auto it = links_.find(peer);
    return it == links_.end() ? nullptr : shm::openCommon(it->second->pid(), handle, bytes);
  }

  // The peer may hold contributions until those of other ranks arrive, up to the limit of the
  // credits. A window smaller than these and their results would let two senders wait for each
  // other.
  std::uint64_t window(PeerId peer) const override {
    return readsInPlace(peer) ? 4ULL << 20 : other_->window(peer);
  }
  bool detour(PeerId peer) override { return !links_.contains(peer) && stirOther().detour(peer); }
  void adoptStream(PeerId peer, engine::Descriptor&& socket, bool dialed) override {
    stirOther().adoptStream(peer, std::move(socket), dialed);
  }

  std::shared_ptr<const void> hold(std::span<const std::byte> payload) override {
    const bool current = reported_ != nullptr && payload.data() == reported_payload_;
    return current ? reported_->hold() : other_->hold(payload);
  }

  std::shared_ptr<const void> refer(std::span<const std::byte> payload) override {
    const bool current = reported_ != nullptr && payload.data() == reported_payload_;
    return current ? reported_->memory() : other_->refer(payload);
  }

  std::uint32_t progress() override {
    look();
    if (std::exchange(has_new_peer_, false)) removeEnded();
    std::uint32_t events = 0;
    std::vector<PeerId> ended;
    for (std::size_t i = 0; i < order_.size(); ++i) {
      Link& link = *order_[i];
      if (link.takeEnd()) ended.push_back(link.peer());
      events += serve(link);
    }
    events += sendWaiting();
    giveUpOnClosed();
    if (events != 0) boundPages();
    std::vector<std::pair<PeerId, std::string>> errors;
    errors.swap(errors_);
    for (const auto& [peer, why] : errors) observer_.onPeerError(peer, why);
    for (const PeerId peer : ended) observer_.onPeerEnded(peer);
    events += static_cast<std::uint32_t>(errors.size() + ended.size());
    return wakers_->otherQuiet() ? events : events + other_->progress();
  }

  int eventFd() const override { return wakers_->fd(Sleeper::progress); }

  bool arm() override { return armFor(Sleeper::progress); }
  bool armIdle() override { return armFor(Sleeper::idle); }
  bool armWaiter() override { return armFor(Sleeper::waiter); }
  int waiterFd() const override { return wakers_->fd(Sleeper::waiter); }
  void takeOver() override {
    if (sleeperOf(sleep_) == Sleeper::idle) say(Sleeper::nobody);
  }

  // Where the peers of the other transport run is not known.
  bool sharesProcessor() override {
    if (!segment_ || !wakers_->otherQuiet()) return true;
    const int here = sayProcessor();
    return std::ranges::any_of(order_, [&](const Link* link) { return link->processor() == here; });
  }

  std::string transportName(PeerId peer) const override {
    if (readsInPlace(peer)) return "shm";
    return other_->transportName(peer);
  }

  // An end rings no doorbell.
  Duration longestSleep() const override {
    return links_.empty() ? other_->longestSleep() : kLookForEnds;
  }

  engine::Arena* arena() override { return segment_ ? &segment() : nullptr; }

  void addStats(std::map<std::string, double>& out) const override {
    out["bytes.shm.sent"] += static_cast<double>(sent_);
    out["bytes.shm.received"] += static_cast<double>(received_);
    other_->addStats(out);
  }

  bool shutdown(std::uint32_t limit_ms) override {
    // Peers that live on can still read what was published: nothing of it changes any more.
    closing_ = true;
    if (segment_) segment().freeze();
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

  std::optional<Address> ownAddress() const {
    if (!segment_) return std::nullopt;
    return Address{.host_id = config_.host_id,
                   .pid = static_cast<std::uint32_t>(getpid()),
                   .segment_fd = segment().fd(),
                   .bell_fd = wakers_->bellFd(Sleeper::progress),
                   .waiter_bell_fd = wakers_->bellFd(Sleeper::waiter),
                   .nonce = segment().nonce()};
  }

  // What the other transport reports.
  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override {
    observer_.onMessage(from, header, payload);
  }
  void onTransportFrame(PeerId from, std::span<const std::byte> frame) override {
    observer_.onTransportFrame(from, frame);
  }
  void onPeerEnded(PeerId peer) override { observer_.onPeerEnded(peer); }
  void onStreamWanted(PeerId peer) override { observer_.onStreamWanted(peer); }
  void onSendQueued(SendToken token) override {
    lent_.erase(token);  // it may arrive, so it is not sent again
    observer_.onSendQueued(token);
  }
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
        config_.log("using only shared memory with a local peer; the network transport failed: " +
                    why);
      }
      return;
    }
    const auto reason = unmapped_.find(peer);
    const bool explain = !has_other_ && reason != unmapped_.end();
    observer_.onPeerError(
        peer, explain ? "no shared memory with it (" + reason->second + "), and " + why : why);
  }

  void openOther(const TransportOpener& other) {
    std::string why = "transport='shm'";
    try {
      if (config_.use != Use::only) other_ = other(*this);
    } catch (const std::runtime_error& error) {
      if (config_.use == Use::never) throw;
      why = error.what();
      if (config_.log) config_.log("only the shared-memory transport is available: " + why);
    }
    has_other_ = other_ != nullptr;
    if (!has_other_) other_ = std::make_unique<NoTransport>(why, *this);
  }

  void openOwn() {
    try {
      if (config_.use != Use::never) segment_ = std::make_unique<OwnSegment>();
    } catch (const std::runtime_error& error) {
      if (!has_other_) throw;
      if (config_.log) config_.log(std::string("no shared-memory transport: ") + error.what());
    }
  }

  void say(Sleeper who) {
    sleep_ = nextSleep(sleep_, who);
    if (!segment_) return;
    if (who != Sleeper::nobody) return segment().control().sleep.store(sleep_);
    // Who sees this too late rings once in vain.
    segment().control().sleep.store(sleep_, std::memory_order_release);
    sayProcessor();
  }

  int sayProcessor() {
    auto& said = segment().control().processor;
    const int here = sched_getcpu();
    if (said.load(std::memory_order_relaxed) != here) said.store(here, std::memory_order_relaxed);
    return here;
  }

  bool armFor(Sleeper who) {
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
    if (!ready && (wakers_->otherQuiet() || other_->arm())) {
      wakers_->watchOther(who);
      return true;
    }
    say(Sleeper::nobody);
    return false;
  }

  // Shared memory is to take it, later. False: it can not.
  bool await(const Waiting& message) {
    const auto it = links_.find(message.peer);
    if (it == links_.end() || !it->second->usable()) return false;
    if (!message.payload.empty() && segment().offsetOf(message.payload) == 0) {
      errors_.emplace_back(message.peer, "data outside shared memory needs a network transport");
      return false;
    }
    waiting_.push_back(message);
    return true;
  }

  // Peers without another transport that have not mapped this process.
  void giveUpOnClosed() {
    if (unopened_.empty()) return;
    const auto now = std::chrono::steady_clock::now();
    std::erase_if(unopened_, [&](const auto& entry) {
      const auto it = links_.find(entry.first);
      if (it == links_.end() || it->second->open()) return true;
      if (now < entry.second) return false;
      errors_.emplace_back(
          entry.first,
          "it has not mapped the shared memory of this process, and no other transport reaches it");
      return true;
    });
  }

  OwnSegment& segment() { return *segment_; }
  const OwnSegment& segment() const { return *segment_; }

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
    order_.push_back(links_[peer].get());
    return true;
  }

  // Ends a sleep, and checks whether the other transport has events. Progressing it each time, and
  // arming it before each sleep, would cost system calls although it is mostly idle.
  void look() {
    const Sleeper slept = sleeperOf(sleep_);
    if (slept != Sleeper::nobody) say(Sleeper::nobody);
    if (slept == Sleeper::nobody && ++unseen_ < kLookEvery) return;
    unseen_ = 0;
    wakers_->look(slept);
  }

  // For what may give it work.
  engine::Transport& stirOther() {
    wakers_->watchOther(Sleeper::nobody);
    return *other_;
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
        observer_.onTransportFrame(link.peer(), header);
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
      errors_.emplace_back(link.peer(), "its shared memory is corrupted: " + link.broken());
    }
    return events;
  }

  // Sends that will not be taken any more.
  void remove(PeerId peer) {
    Link& link = *links_.at(peer);
    release(link);
    segment().control().directory[link.slot()].store(0);
    free_slots_.push_back(link.slot());
    std::erase(order_, &link);
    links_.erase(peer);
  }

  // Nothing reports the end of a process that has left in good order.
  void removeEnded() {
    for (const Link* link : std::vector<Link*>(order_)) {
      if (link->hasLeftAndEnded()) remove(link->peer());
    }
  }

  void release(Link& link) {
    for (SendToken token; link.takePending(token);) observer_.onSendDone(token, false);
  }

  // What was sent before the peer had mapped this process, and has no other transport.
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
  bool has_other_ = false;  // else it reaches nobody
  std::optional<Wakers> wakers_;
  std::unique_ptr<OwnSegment> segment_;  // none: only the other transport
  std::unordered_map<PeerId, std::shared_ptr<Link>> links_;
  std::vector<Link*> order_;
  std::vector<std::uint32_t> free_slots_;
  bool has_new_peer_ = false;
  std::vector<std::pair<PeerId, std::string>> errors_;
  std::deque<Waiting> waiting_;
  // These sends to peers that share memory use the other transport for now, which may fail.
  std::unordered_map<SendToken, Waiting> lent_;
  std::unordered_set<PeerId> alone_;  // those have only shared memory
  std::vector<std::pair<PeerId, std::chrono::steady_clock::time_point>> unopened_;  // until when
  std::unordered_map<PeerId, std::string> unmapped_;  // why there is no shared memory
  bool closing_ = false;
  Link* reported_ = nullptr;  // whose message is being handled
  const std::byte* reported_payload_ = nullptr;
  std::uint64_t sleep_ = 0;  // as in the segment
  unsigned unseen_ = 0;      // calls of look() since it looked
  std::uint64_t sent_ = 0;
  std::uint64_t received_ = 0;
};

}  // namespace

std::unique_ptr<engine::Transport> makeTransport(Config config, engine::TransportObserver& observer,
                                                 const TransportOpener& other) {
  return std::make_unique<ShmTransport>(std::move(config), observer, other);
}

}  // namespace papilio::shm
