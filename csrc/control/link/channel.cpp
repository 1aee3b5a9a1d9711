#include "control/link/channel.hpp"

namespace papilio::control {

namespace {

constexpr std::size_t kWriteAhead = 32 << 10;  // bytes that wait for the kernel
constexpr std::array<std::byte, 32'000> kFiller{};

}  // namespace

bool Channel::adopt(const ConnectionPtr& connection, const LinkHello& theirs) {
  if (!state_.adopt(realTime(), theirs.connection, theirs.received)) return false;
  hangUp();
  connection_ = connection;
  connection_->limitFrames(kMaxMailBytes + sizeof(std::uint64_t) + sizeof(Kind));
  connection_->handOver([this](Kind kind, ByteView body) { onFrame(kind, body); },
                        [this](std::error_code, bool) { onEnd(); });
  connection_->onWritten([this] { write(); });
  return true;
}

void Channel::tune(const std::string& against_loss) {
  against_loss_ = congestionControl(against_loss);
  setCongestion("reno");
}

void Channel::setCongestion(const std::string& name) {
  if (!connection_ || name.empty()) return;
  tuneForInternet(connection_->socket().native_handle(), name);
  pace(std::exchange(pace_, 0));  // a change of the algorithm can switch pacing off
}

void Channel::hangUp() {
  delivered_before_ = delivered();
  received_before_ = received();
  if (const auto old = std::exchange(connection_, nullptr)) old->close();
}

void Channel::close() {
  hangUp();
  state_.onClosed();
  state_.discard();
}

void Channel::onEnd() {
  hangUp();
  state_.onClosed();
  handlers_.on_closed();
}

void Channel::send(Kind kind, std::initializer_list<ByteView> parts) {
  tls::Bytes message{static_cast<std::byte>(kind)};
  for (const ByteView part : parts) message.insert(message.end(), part.begin(), part.end());
  state_.push(std::move(message));
  write();
}

void Channel::write() {
  while (connection_ && connection_->backlog() < kWriteAhead) {
    if (const auto* message = state_.next()) {
      connection_->send(Kind::numbered, bytesOfValue(message->number), message->bytes);
    } else if (realTime() < flood_until_) {
      connection_->send(Kind::filler, kFiller);
    } else {
      break;
    }
  }
  if (hasRoom()) handlers_.on_room();
}

void Channel::onFrame(Kind kind, ByteView body) {
  if (kind == Kind::filler) return;
  const auto number = takeValue<std::uint64_t>(body);
  if (!number) return onEnd();
  if (kind == Kind::acknowledgement) return state_.onAcknowledged(*number) ? write() : onEnd();
  const auto inner = takeValue<Kind>(body);
  if (kind != Kind::numbered || !inner) return onEnd();
  const auto arrival = state_.onMessage(*number, body.size());
  if (arrival == Resumption::Arrival::invalid) return onEnd();
  acknowledge(realTime());
  if (arrival == Resumption::Arrival::fresh) handlers_.on_message(*inner, body);
}

void Channel::acknowledge(Time now) {
  if (const auto count = state_.takeAcknowledgement(now)) {
    connection_->send(Kind::acknowledgement, bytesOfValue(*count));
  }
}

void Channel::pace(double bytes_per_second) {
  if (std::exchange(pace_, bytes_per_second) != bytes_per_second && connection_) {
    setPace(connection_->socket().native_handle(), pace_);
  }
}

void Channel::flood(Duration duration) {
  flood_until_ = realTime() + duration;
  pace(0);
  setCongestion(std::exchange(against_loss_, ""));
  write();
}

// Bytes count as a sign of life, because a whole message can take seconds on a slow link.
void Channel::tick(Time now) {
  if (!connection_) return;
  if (std::exchange(bytes_read_, connection_->bytesRead()) != connection_->bytesRead()) {
    state_.onBytes(now);
  }
  acknowledge(now);
  if (const TcpState state = against_loss_.empty() ? TcpState{} : tcp();
      state.has_lost && (pace_ == 0 || state.window_rate < 0.9 * pace_)) {
    setCongestion(std::exchange(against_loss_, ""));
  }
  if (flood_until_ == Time{} || now < flood_until_) return;
  flood_until_ = {};
  // Reno would need hundreds of round trips to recover from the losses that the test data has
  // caused. A new connection is paced from its start, and reaches its rate without any.
  onEnd();
}

bool Channel::healthy(Time now) const {
  return state_.healthy(now, {}) || state_.healthy(now, tcp().round_trip);
}

TcpState Channel::tcp() const {
  return connection_ ? tcpStateOf(connection_->socket().native_handle()) : TcpState{};
}

}  // namespace papilio::control
