#include "control/connection.hpp"

#include <cstring>

#include "engine/own_sockets.hpp"

namespace papilio::control {

Connection::Connection(Socket socket, engine::DriveLock& drive_lock)
    : socket_(std::move(socket)), drive_lock_(drive_lock) {
  engine::makeOwnSocket(socket_.native_handle());
  std::error_code ignored;
  socket_.set_option(asio::ip::tcp::no_delay(true), ignored);
  socket_.set_option(asio::socket_base::keep_alive(true), ignored);
  socket_.non_blocking(true, ignored);
}

void Connection::secure(const tls::Context& context, tls::Role role) {
  sessions_.emplace_back(context, role);
  secured_ = false;
  // The beginning of the nested session may have arrived together with the last frame.
  const tls::Bytes early(input_.begin() + static_cast<std::ptrdiff_t>(consumed_), input_.end());
  input_.resize(consumed_);
  early.empty() ? seal({}) : take(early, sessions_.size() - 1);
}

void Connection::take(std::span<const std::byte> bytes, std::size_t first_session) {
  bool intact = true;
  if (nested() && first_session == 0) {
    inner_.clear();
    intact = sessions_.front().decrypt(bytes, inner_);
    bytes = inner_;
  }
  intact = intact && sessions_.back().decrypt(bytes, input_);
  seal({});  // the next message of the handshake, or an alert
  if (!intact) end({}, true);
}

void Connection::seal(std::span<const std::byte> plain) {
  if (nested()) {
    inner_.clear();
    sessions_.back().encrypt(plain, inner_);
    plain = inner_;
  }
  sessions_.front().encrypt(plain, queue_);
  if (!writing_) write();
}

void Connection::forwardTo(const std::shared_ptr<Connection>& other) {
  forwards_to_ = other;
  other->onWritten([source = weak_from_this()] {
    if (const auto self = source.lock()) self->resume();
  });
}

void Connection::forward(Connection& to) {
  paused_ = to.backlog() > kLargestRead;
  if (paused_) return;
  to.seal(std::span(input_).subspan(consumed_));
  consumed_ = input_.size();
}

void Connection::start(FrameFn on_frame, EndFn on_end) {
  handOver(std::move(on_frame), std::move(on_end));
  read();
}

void Connection::handOver(FrameFn on_frame, EndFn on_end) {
  on_frame_ = std::move(on_frame);
  on_end_ = std::move(on_end);
}

// The handler reads for itself. If Asio did, drain() could overtake bytes whose handler is still
// queued, which would corrupt the TLS stream.
void Connection::read() {
  if (reading_ || paused_ || !open_) return;
  reading_ = true;
  socket_.async_wait(Socket::wait_read,
                     drive_lock_.guarding([self = shared_from_this()](std::error_code) {
                       self->reading_ = false;
                       if (!self->open_ || self->paused_) return;
                       const std::error_code error = self->readOnce();
                       if (error && error != asio::error::would_block)
                         return self->end(error, false);
                       self->read();
                     }));
}

void Connection::resume() {
  paused_ = false;
  consume();
  read();
}

void Connection::consume() {
  if (consuming_) return;  // drain() out of a frame handler
  consuming_ = true;
  const auto self = shared_from_this();  // a handler may drop the last other reference
  if (open_ && !secured_ && session().established()) {
    secured_ = true;
    if (const auto handler = on_frame_) handler(Kind::secured, {});
  }
  std::size_t& at = consumed_;
  while (open_ && !paused_ && forwards_to_.expired() && input_.size() - at >= kPrefix) {
    std::uint32_t length;
    std::memcpy(&length, input_.data() + at, sizeof length);
    const auto kind = static_cast<std::uint8_t>(input_[at + 4]);
    if (length > max_frame_ || kind < 1 || kind > kKindLast) {
      end({}, true);
      break;
    }
    if (input_.size() - at < kPrefix + length) break;
    const std::span<const std::byte> body(input_.data() + at + kPrefix, length);
    at += kPrefix + length;
    const auto handler = on_frame_;  // it may hand the connection over
    if (handler) handler(static_cast<Kind>(kind), body);
  }
  if (const auto to = forwards_to_.lock(); to && open_) forward(*to);
  input_.erase(input_.begin(), input_.begin() + static_cast<std::ptrdiff_t>(at));
  at = 0;
  consuming_ = false;
}

std::error_code Connection::readOnce() {
  std::error_code error;
  const std::size_t size = socket_.read_some(asio::buffer(chunk_), error);
  if (error) return error;
  bytes_read_ += size;
  take(std::span(chunk_).first(size), 0);
  if (secured_ && size == chunk_.size() && size < kLargestRead) chunk_.resize(2 * size);
  consume();
  return {};
}

void Connection::drain() {
  while (open_ && !readOnce()) {
  }
}

bool Connection::send(Kind kind, std::span<const std::byte> body, std::span<const std::byte> more) {
  if (!open_ || queue_.size() > kQueueLimit) return false;
  const auto length = static_cast<std::uint32_t>(body.size() + more.size());
  frame_.resize(kPrefix);
  std::memcpy(frame_.data(), &length, sizeof length);
  frame_[4] = static_cast<std::byte>(kind);
  frame_.insert(frame_.end(), body.begin(), body.end());
  frame_.insert(frame_.end(), more.begin(), more.end());
  seal(frame_);
  return true;
}

void Connection::write() {
  if (queue_.empty()) return;
  writing_ = true;
  outgoing_.clear();
  outgoing_.swap(queue_);
  asio::async_write(
      socket_, asio::buffer(outgoing_),
      drive_lock_.guarding([self = shared_from_this()](std::error_code error, std::size_t) {
        self->writing_ = false;
        // A failed write is not the end yet: frames that came before may still be
        // unread; the read side reports.
        if (!self->open_ || error) return;
        self->write();
        if (const auto handler = self->on_written_) handler();
      }));
}

void Connection::close() {
  open_ = false;
  on_frame_ = nullptr;
  on_end_ = nullptr;
  on_written_ = nullptr;
  std::error_code ignored;
  socket_.close(ignored);
}

engine::Descriptor Connection::releaseSocket() {
  std::error_code ignored;
  engine::Descriptor released(socket_.release(ignored));
  close();
  return released;
}

void Connection::end(std::error_code error, bool broken_rules) {
  const auto handler = std::move(on_end_);
  close();
  if (handler) handler(error, broken_rules);
}

}  // namespace papilio::control
