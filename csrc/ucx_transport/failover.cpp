#include "ucx_transport/failover.hpp"

#include <algorithm>
#include <array>
#include <utility>

namespace papilio::ucx {

namespace {

// A probe has full-size packets, because a fabric with a wrong MTU passes only small ones.
constexpr std::array<std::byte, 16 * 1024> kProbePayload{};
// This bounds the memory that invalid numbers can take. No sender's window comes near it.
constexpr std::uint64_t kMaxAhead = 1 << 20;

}  // namespace

Message Failover::add(Message message) {
  message.tag = {Kind::numbered, ++numbered_};
  retained_.push_back({message});
  return message;
}

void Failover::onSendDone(std::uint64_t number, bool ok) {
  for (Retained& one : retained_) {
    if (one.message.tag.number != number) continue;
    --one.copies;
    one.sent = one.sent || ok;
  }
  releaseFinished();
}

bool Failover::onReceive(Tag tag) {
  // An earlier probe could arrive before the peer knows this process, and would be dropped.
  if (state_ == State::unheard) probe();
  switch (tag.kind) {
    case Kind::plain: return true;
    case Kind::numbered: return admit(tag.number);
    case Kind::ack:
      acknowledged_ = std::clamp<std::uint64_t>(tag.number, acknowledged_, numbered_);
      releaseFinished();
      break;
    case Kind::probe: signal(Action::send_by_rdma, Kind::probe_reply); break;
    case Kind::probe_reply:
      if (state_ != State::probing) break;
      state_ = State::active;
      pings_answered_ = 0;
      break;
    case Kind::ping: signal(Action::send_by_tcp, Kind::ping_reply); break;
    case Kind::ping_reply:
      ping_pending_ = false;
      if (!watchesOutage()) break;
      if (++pings_answered_ == kPingsBeforeReport) effects_.push_back({Action::report_outage});
      break;
    default: break;  // the kind comes from the network
  }
  return false;
}

bool Failover::admit(std::uint64_t number) {
  if (number <= received_ || number > received_ + kMaxAhead) return false;
  if (number != received_ + 1) return received_ahead_.insert(number).second;
  ++received_;
  while (received_ahead_.erase(received_ + 1) != 0) ++received_;
  ack_due_ = true;
  return true;
}

void Failover::onTick() {
  const std::uint64_t oldest = oldestAwaited();
  if (std::exchange(awaited_at_tick_, oldest) == oldest && oldest != 0) onStall();
  if (watchesOutage() && !std::exchange(ping_pending_, true)) {
    signal(Action::send_by_tcp, Kind::ping);
  }
}

void Failover::onStall() {
  if (state_ != State::active) return;
  repeatByTcp();
  probe();
}

void Failover::onEndpointFailed() {
  if (state_ == State::retired) return;
  state_ = State::failed;
  repeatByTcp();
}

void Failover::retire() {
  state_ = State::retired;
  releaseFinished();
}

void Failover::takeEffects(std::vector<Effect>& out) {
  if (std::exchange(ack_due_, false)) {
    effects_.push_back({Action::send_by_rdma, {.tag = {Kind::ack, received_}}});
  }
  out.clear();
  out.swap(effects_);
}

std::uint64_t Failover::oldestAwaited() const {
  const auto oldest = std::ranges::find(retained_, false, &Retained::repeated);
  return usesRdma() && oldest != retained_.end() ? oldest->message.tag.number : 0;
}

bool Failover::watchesOutage() const {
  const bool outage = state_ == State::probing || state_ == State::failed;
  return outage && pings_answered_ < kPingsBeforeReport;
}

void Failover::probe() {
  state_ = State::probing;
  effects_.push_back({Action::send_by_rdma, {.payload = kProbePayload, .tag = {Kind::probe}}});
}

void Failover::repeatByTcp() {
  for (Retained& one : retained_) {
    if (std::exchange(one.repeated, true)) continue;
    if (one.copies++ != 0) effects_.push_back({Action::free_window, one.message});
    effects_.push_back({Action::send_by_tcp, one.message});
  }
}

void Failover::releaseFinished() {
  std::erase_if(retained_, [this](const Retained& one) {
    const bool acknowledged = one.message.tag.number <= acknowledged_;
    const bool may_be_repeated = !acknowledged && !one.repeated && state_ != State::retired;
    if (one.copies != 0 || may_be_repeated) return false;
    if (acknowledged && one.sent && !one.repeated) bytes_by_rdma_ += one.message.payload.size();
    effects_.push_back({one.sent ? Action::complete : Action::cancel, one.message});
    return true;
  });
}

}  // namespace papilio::ucx
