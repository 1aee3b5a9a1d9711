#include "tcp_transport/stream.hpp"

#include <sys/socket.h>

#include <algorithm>
#include <utility>

namespace papilio::tcp {

namespace {

// Below that, the calls to lend cost more than a copy.
constexpr std::size_t kWorthLending = 128 * 1024;
// After so many small messages in a row, the engine's thread reads the socket again.
constexpr std::uint64_t kSmallRun = 16;

}  // namespace

Stream::Stream(Descriptor socket, engine::PeerId peer, StreamCommons& commons)
    : socket_(std::move(socket)), peer_(peer), commons_(commons) {
  if (commons_.threads) threaded_ = commons_.threads->add(peer_, fd(), writer_, reader_);
}

Stream::~Stream() {
  if (threaded_) threaded_->close();
}

// What goes.

void Stream::send(std::span<const std::byte> header, std::span<const std::byte> payload,
                  engine::SendToken token) {
  const std::size_t size = payload.size();
  const bool lends = size >= kWorthLending && lent_now_ + size <= kMostLent &&
                     commons_.lent_now + size <= kMostLentToAll && commons_.lender.works();
  if (lends) {
    lent_now_ += size;
    commons_.lent_now += size;
  }
  const FramePrefix prefix{static_cast<std::uint32_t>(header.size()),
                           static_cast<std::uint32_t>(size), taken_};
  const OutgoingFrame frame{prefix, header, payload, lends};
  const bool first = unsent_.empty();
  if (first) untold_ = 0;  // a message that has to wait may tell the peer too late
  if (spare_.empty()) spare_.emplace_back();
  spare_.front() = {frame, token, ++numbered_};
  unsent_.splice(unsent_.end(), spare_, spare_.begin());
  commons_.sent += size;
  if (!threaded_) {
    if (first) write();
  } else if (first && size < kWorthHolding && writer_.write(fd(), frame, commons_.lender)) {
    onWritten();
  } else {
    commons_.threaded += size;
    threaded_->send(frame);
  }
}

void Stream::write() {
  while (waitsForRoom() && why_.empty()) {
    if (!writer_.write(fd(), unsent_.front().frame, commons_.lender))
      return noteError(writer_.error());
    onWritten();
  }
}

void Stream::onWritten() {
  const Message& message = unsent_.front();
  if (message.frame.lends) commons_.lent += message.frame.payload.size();
  // The peer's answer can overtake the report of the sending thread.
  if (!message.frame.lends || message.number <= taken_by_peer_) return finish(unsent_, true);
  lent_.splice(lent_.end(), unsent_, unsent_.begin());
  commons_.observer.onSendQueued(message.token);
}

// The first of that list.
void Stream::finish(Messages& list, bool delivered) {
  const Message message = list.front();
  spare_.splice(spare_.begin(), list, list.begin());
  if (message.frame.lends) {
    lent_now_ -= message.frame.payload.size();
    commons_.lent_now -= message.frame.payload.size();
  }
  commons_.observer.onSendDone(message.token, delivered);
}

// What comes.

void Stream::read() {
  if (thread_reads_) return;
  reader_.read(fd(), commons_.buffers, [this](const IncomingFrame& frame) { deliver(frame); });
  if (!reader_.error().empty()) end(reader_.error());
  if (ended_ || !threaded_ || taken_ >= large_until_) return;
  thread_reads_ = true;
  threaded_->startReading();
}

void Stream::collect() {
  handleResults();
  if (ended_ || !thread_reads_ || taken_ < large_until_) return;
  threaded_->stopReading();
  thread_reads_ = false;
  handleResults();  // these frames precede those that are still in the socket
}

// The observer may close the stream in any of its calls.
void Stream::handleResults() {
  if (ended_) return;
  threaded_->takeResults(results_);
  for (std::uint64_t count = 0; count < results_.written && !ended_; ++count) onWritten();
  noteError(results_.write_error);
  for (std::size_t index = 0; index < results_.frameCount(); ++index) {
    const IncomingFrame frame = results_.takeFrame(index);
    commons_.threaded += frame.payload.size();
    deliver(frame);
  }
  if (!results_.read_error.empty()) end(results_.read_error);
  results_.clear();
}

void Stream::onTaken(std::uint64_t count) {
  taken_by_peer_ = std::max(taken_by_peer_, std::min(count, numbered_));
  while (!lent_.empty() && lent_.front().number <= count) finish(lent_, true);
}

std::optional<std::uint64_t> Stream::takeUntold() {
  if (untold_ < kMostLent / 2) return std::nullopt;
  untold_ = 0;
  return taken_;
}

void Stream::deliver(const IncomingFrame& frame) {
  if (frame.taken > numbered_) end(kMalformedFrame);
  if (!ended_) onTaken(frame.taken);
  if (ended_) return;
  const bool large = frame.payload.size() >= kWorthHolding;
  ++taken_;
  if (large) large_until_ = taken_ + kSmallRun;
  untold_ += frame.payload.size();
  commons_.received += frame.payload.size();
  commons_.reported = large ? &frame.buffer : nullptr;
  commons_.observer.onMessage(peer_, frame.header, frame.payload);
  commons_.reported = nullptr;
}

// After an error of the writer, what has arrived can still be read.
void Stream::noteError(const std::string& why) {
  if (why_.empty()) why_ = why;
}

void Stream::end(const std::string& why) {
  noteError(why);
  ended_ = true;
  if (socket_) shutdown(fd(), SHUT_RDWR);
}

void Stream::close() {
  if (threaded_) std::exchange(threaded_, nullptr)->close();
  socket_ = {};
  end("closed");
  while (!lent_.empty()) finish(lent_, false);
  while (!unsent_.empty()) finish(unsent_, false);
}

}  // namespace papilio::tcp
