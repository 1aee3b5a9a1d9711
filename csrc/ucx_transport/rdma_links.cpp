#include "ucx_transport/rdma_links.hpp"

#include <sys/epoll.h>
#include <sys/timerfd.h>

#include <cerrno>
#include <system_error>
#include <utility>

#include "ucx_transport/settings.hpp"

namespace papilio::ucx {

void RdmaLinks::openCards() {
  const RdmaConfig& rdma = owner_.config.rdma;
  if (rdma.use == RdmaUse::off || rdma.host.ports.empty() || userHasSetTransports()) return;
  if (worker_ != nullptr || !obstacle_.empty()) return;
  try {
    engine::Descriptor timer(timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC));
    epoll_event event{EPOLLIN, {.ptr = nullptr}};
    if (!timer || epoll_ctl(owner_.events, EPOLL_CTL_ADD, timer.get(), &event) != 0) {
      throw std::system_error(errno, std::generic_category(), "creating a timer failed");
    }
    worker_ = &owner_.open_worker();
    timer_ = std::move(timer);
  } catch (const std::runtime_error& error) {
    obstacle_ = error.what();
  }
}

bool RdmaLinks::serves(const engine::Route& route) const {
  return owner_.config.rdma.use == RdmaUse::all_peers || !route.address.empty();
}

void RdmaLinks::connect(PeerId peer, const TransportAddress& address) {
  if (!obstacle_.empty()) return report(Cause::this_host, "its peers", obstacle_);
  if (worker_ == nullptr) return;
  const std::string name = printable(address.name);
  if (address.rdma.empty()) {
    return report(Cause::peer, name, "that peer offers no RDMA card; run `papilio doctor` there");
  }
  Link& link = links_[peer];
  link.peer = peer;
  link.name = name;
  link.address = address.rdma;
}

void RdmaLinks::retire(PeerId peer) {
  Link* link = find(peer);
  if (link == nullptr) return;
  link->address = Bytes{};
  link->failover.retire();
  endpoints_.retire(peer);
  schedule(*link);
}

void RdmaLinks::close(PeerId peer) {
  retire(peer);
  endpoints_.close(peer);
}

void RdmaLinks::closeAll() {
  for (const auto& [peer, link] : links_) close(peer);
}

bool RdmaLinks::send(PeerId peer, const Message& message) {
  Link* link = find(peer);
  if (link == nullptr || !link->failover.usesRdma()) return false;
  perform(*link, {Failover::Action::send_by_rdma, link->failover.add(message)});
  schedule(*link);
  return true;
}

void RdmaLinks::onSendDone(PeerId peer, std::uint64_t number, bool ok) {
  Link& link = links_.at(peer);
  link.failover.onSendDone(number, ok);
  schedule(link);
}

bool RdmaLinks::onReceive(PeerId peer, Tag tag) {
  Link* link = find(peer);
  if (link == nullptr) return tag.kind == Kind::plain;
  const bool deliver = link->failover.onReceive(tag);
  schedule(*link);
  return deliver;
}

bool RdmaLinks::suspend(PeerId peer) {
  Link* link = find(peer);
  if (link == nullptr || !link->failover.usesRdma()) return false;
  link->failover.onStall();
  schedule(*link);
  return true;
}

std::uint32_t RdmaLinks::progress() {
  if (links_.empty()) return 0;
  for (const auto& [peer, why] : endpoints_.takeFailures()) {
    fail(links_.at(peer), why);
    schedule(links_.at(peer));
  }
  if (next_tick_ && Clock::now() >= *next_tick_) tick();
  std::uint32_t events = 0;
  for (; !due_.empty(); ++events) {
    Link& link = *due_.back();
    due_.pop_back();
    link.due = false;
    link.failover.takeEffects(effects_);
    for (const Failover::Effect& effect : effects_) perform(link, effect);
    schedule(link);
  }
  return events;
}

std::optional<EndpointTable::Way> RdmaLinks::wayTo(PeerId peer) const {
  const auto it = links_.find(peer);
  if (it == links_.end() || !it->second.failover.usesRdma()) return std::nullopt;
  return endpoints_.wayTo(peer);
}

std::uint64_t RdmaLinks::bytesSent() const {
  std::uint64_t out = 0;
  for (const auto& [peer, link] : links_) out += link.failover.bytesByRdma();
  return out;
}

RdmaLinks::Link* RdmaLinks::find(PeerId peer) {
  const auto it = links_.find(peer);
  return it == links_.end() ? nullptr : &it->second;
}

void RdmaLinks::schedule(Link& link) {
  if (link.failover.hasEffects() && !std::exchange(link.due, true)) due_.push_back(&link);
  if (!next_tick_ && link.failover.needsTicks()) setTimer(true);
}

// Setting a timer also clears its expiry, so it is never read.
void RdmaLinks::setTimer(bool running) {
  static_assert(Failover::kTick < std::chrono::seconds(1));
  itimerspec time{};
  next_tick_.reset();
  if (running) {
    next_tick_ = Clock::now() + Failover::kTick;
    time.it_value.tv_nsec = std::chrono::nanoseconds(Failover::kTick).count();
  }
  timerfd_settime(timer_.get(), 0, &time, nullptr);
}

void RdmaLinks::tick() {
  setTimer(false);
  for (auto& [peer, link] : links_) {
    link.failover.onTick();
    schedule(link);
  }
}

void RdmaLinks::perform(Link& link, const Failover::Effect& effect) {
  using enum Failover::Action;
  const Message& message = effect.message;
  bool refused = false;
  switch (effect.action) {
    case send_by_rdma: refused = !post(link, message); break;
    case send_by_tcp: refused = !owner_.send_by_tcp(link.peer, message); break;
    case free_window: owner_.observer.onSendQueued(message.token); break;
    case complete: owner_.observer.onSendDone(message.token, true); break;
    case cancel: owner_.observer.onSendDone(message.token, false); break;
    case report_outage:
      report(Cause::fabric, link.name,
             "the RDMA connection " +
                 (link.error.empty() ? "does not answer" : "failed (" + link.error + ")") +
                 "; check the fabric, or select cards with PAPILIO_UCX_NET_DEVICES");
      break;
  }
  if (refused && message.tag.kind == Kind::numbered) {
    link.failover.onSendDone(message.tag.number, false);
  }
}

// On RoCE, the kernel blocks for a second if it cannot resolve the peer's address. Waiting that
// long for every peer would make this rank's handshakes time out, so few such attempts are made.
void RdmaLinks::openEndpoint(Link& link) {
  constexpr std::size_t kMaxTimeouts = 3;
  constexpr std::chrono::minutes kRemembered{1};
  const Bytes address = std::exchange(link.address, {});
  const std::string host = link.name.substr(link.name.rfind(' ') + 1);
  const auto start = Clock::now();
  std::erase_if(timed_out_hosts_,
                [&](const auto& one) { return start - one.second > kRemembered; });
  if (timed_out_hosts_.contains(host) || timed_out_hosts_.size() >= kMaxTimeouts) {
    return fail(link, "connections to other peers have just timed out");
  }
  try {
    endpoints_.open(worker_->get(), link.peer, address);
  } catch (const std::runtime_error& error) {
    if (Clock::now() - start >= Failover::kTick) timed_out_hosts_[host] = start;
    fail(link, error.what());
  }
}

bool RdmaLinks::post(Link& link, const Message& message) {
  if (!link.address.empty()) openEndpoint(link);
  ucp_ep_h ep = endpoints_.get(link.peer);
  if (ep == nullptr) return false;
  if (owner_.sends.post(ep, link.peer, message)) return true;
  fail(link, "UCX refused a message");
  return false;
}

void RdmaLinks::fail(Link& link, const std::string& error) {
  link.error = error;
  link.failover.onEndpointFailed();
}

// One cause usually affects many peers, so only its first line is a warning.
void RdmaLinks::report(Cause cause, const std::string& peers, const std::string& why) {
  const Config& config = owner_.config;
  const bool first = reported_.insert(cause).second;
  const auto& log = first ? config.warn : config.log;
  if (!log || (!first && cause == Cause::this_host)) return;
  log(config.name + " uses TCP instead of RDMA to reach " + peers + ": " + why +
      " (PAPILIO_RDMA=off selects TCP without this warning)");
}

}  // namespace papilio::ucx
