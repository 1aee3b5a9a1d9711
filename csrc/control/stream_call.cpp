#include "control/stream_call.hpp"

#include <sys/socket.h>

#include <algorithm>
#include <utility>

namespace papilio::control {

namespace {

constexpr char kStreamAccepted = 1;
constexpr Duration kFirstStreamBackoff = 20ms;
constexpr Duration kMaxStreamBackoff = 1s;

}  // namespace

bool acceptStream(const engine::Descriptor& socket) {
  return ::send(socket.get(), &kStreamAccepted, 1, MSG_NOSIGNAL) == 1;
}

StreamCall::StreamCall(Site& site, Endpoint endpoint, std::uint64_t key, Owner owner)
    : site_(site),
      endpoint_(std::move(endpoint)),
      key_(key),
      owner_(std::move(owner)),
      timer_(site.io) {}

void StreamCall::dial() {
  const auto self = shared_from_this();
  Call::start(
      site_, {.endpoint = endpoint_, .delay = backoff_, .handshake_time = engine::kSocketLimit},
      [self](Call& call, Kind, ByteView) { self->onSecured(call); },
      [self](Call&, Call::Failure, const std::string&) { self->retry(); });
}

void StreamCall::onSecured(Call& call) {
  if (!owner_.is_peer(call.connection())) return call.cancel();
  const ConnectionPtr connection = call.release();
  connection->handOver(nullptr, nullptr);
  connection->pause();  // the listener sends no more TLS
  if (key_ == engine::kTransportStream) {
    connection->onWritten([self = shared_from_this(), &stream = *connection] {
      if (stream.flushed()) self->deliver(stream);
    });
  } else {
    awaitAnswer(connection);
  }
  const StreamFrame frame{site_.own.process.value, key_};
  connection->send(Kind::stream, bytesOfValue(frame));
}

// Only a refusal is retried. A listener that is slow may still accept this connection, and a second
// one would then leave the two ends with different sockets.
void StreamCall::awaitAnswer(const ConnectionPtr& connection) {
  timer_.expires_at(deadline_);
  timer_.async_wait(site_.drive_lock.guarding([connection](std::error_code error) {
    if (!error) connection->close();
  }));
  auto answered = [self = shared_from_this(), connection](std::error_code error, std::size_t) {
    self->timer_.cancel();
    if (!error && self->answer_ == kStreamAccepted) return self->deliver(*connection);
    connection->close();
    self->retry();
  };
  connection->socket().async_read_some(asio::buffer(&answer_, 1),
                                       site_.drive_lock.guarding(std::move(answered)));
}

void StreamCall::deliver(Connection& connection) {
  if (connection.open() && owner_.wanted()) owner_.deliver(connection.releaseSocket());
}

// The listener may have too many handshakes, or may not have called connect() for this process yet.
void StreamCall::retry() {
  if (key_ == engine::kTransportStream || Clock::now() >= deadline_ || !owner_.wanted()) return;
  backoff_ = std::clamp(2 * backoff_, kFirstStreamBackoff, kMaxStreamBackoff);
  dial();
}

}  // namespace papilio::control
