#include "tcp_transport/stream.hpp"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <new>
#include <system_error>

namespace papilio::ucx {

namespace {

// Below that, the calls to lend cost more than a copy.
constexpr std::size_t kWorthLending = 128 * 1024;
// Of buffers that a burst has needed, so many stay.
constexpr std::size_t kBuffersKept = 96;

bool tryAgain(int error) { return error == EAGAIN || error == EINTR; }

iovec partOf(std::span<const std::byte> bytes) {
  return {const_cast<std::byte*>(bytes.data()), bytes.size()};
}

}  // namespace

StreamCommons::Buffer StreamCommons::takeBuffer() {
  const auto idle = [](const Buffer& buffer) { return buffer.use_count() == 1; };
  while (buffers.size() > kBuffersKept && idle(buffers.back())) buffers.pop_back();
  const auto found = std::ranges::find_if(buffers, idle);
  if (found != buffers.end()) return *found;
  // The kernel copies page by page, and is fastest at it when both sides begin one.
  constexpr std::align_val_t kPage{4096};
  return buffers.emplace_back(static_cast<std::byte*>(operator new(max_payload, kPage)),
                              [](std::byte* data) { operator delete(data, kPage); });
}

// What goes.

void Stream::send(std::span<const std::byte> header, std::span<const std::byte> payload,
                  engine::SendToken token) {
  if (spare_.empty()) spare_.emplace_back();
  spare_.front() = {header, payload, token};
  unsent_.splice(unsent_.end(), spare_, spare_.begin());
  commons_.sent += payload.size();
  if (unsent_.size() == 1) write();
}

void Stream::write() {
  while (!unsent_.empty() && why_.empty() && writeFirst()) onWritten();
}

// True: all of it.
bool Stream::writeFirst() {
  const Message& message = unsent_.front();
  const std::size_t size = message.payload.size();
  const std::size_t head = sizeof(Prefix) + message.header.size();
  if (gone_ == 0) {
    going_ = {static_cast<std::uint32_t>(message.header.size()), static_cast<std::uint32_t>(size),
              taken_};
    untold_ = 0;
    lends_ = size >= kWorthLending && lent_now_ + size <= kMostLent &&
             commons_.lent_now + size <= kMostLentToAll && commons_.lender.works();
  }
  while (gone_ < head + size) {
    const bool pages = lends_ && commons_.lender.works();
    const ssize_t taken = pages && gone_ >= head
                              ? commons_.lender.lend(fd(), message.payload.subspan(gone_ - head))
                              : copySome(message, pages ? 0 : size);
    if (taken < 0) {
      if (!tryAgain(errno)) fail(std::generic_category().message(errno));
      return false;
    }
    gone_ += taken;
  }
  gone_ = 0;
  return true;
}

// What is left of the frame, with `upto` bytes of its payload.
ssize_t Stream::copySome(const Message& message, std::size_t upto) {
  std::array parts{partOf(std::as_bytes(std::span(&going_, 1))), partOf(message.header),
                   partOf(message.payload.first(upto))};
  std::size_t skip = gone_;
  for (iovec& part : parts) {
    const std::size_t here = std::min(skip, part.iov_len);
    part = {static_cast<std::byte*>(part.iov_base) + here, part.iov_len - here};
    skip -= here;
  }
  msghdr all{};
  all.msg_iov = parts.data();
  all.msg_iovlen = parts.size();
  return sendmsg(fd(), &all, MSG_NOSIGNAL | (upto < message.payload.size() ? MSG_MORE : 0));
}

void Stream::onWritten() {
  Message& message = unsent_.front();
  message.number = ++written_;
  if (!lends_) return finish(unsent_, true);
  lent_.splice(lent_.end(), unsent_, unsent_.begin());
  lent_now_ += message.payload.size();
  commons_.lent_now += message.payload.size();
  commons_.lent += message.payload.size();
  commons_.observer.onSendQueued(message.token);
}

// The first of that list.
void Stream::finish(Messages& list, bool delivered) {
  const Message message = list.front();
  spare_.splice(spare_.begin(), list, list.begin());
  if (&list == &lent_) {
    lent_now_ -= message.payload.size();
    commons_.lent_now -= message.payload.size();
  }
  commons_.observer.onSendDone(message.token, delivered);
}

// What comes.

void Stream::read() {
  const bool between = !body_;
  readOnce();
  // What belongs to a header has mostly come with it.
  if (between && body_ && !ended_) readOnce();
}

void Stream::readOnce() {
  const std::size_t lacking = body_ ? coming_.payload_bytes - in_body_ : 0;
  std::array parts{iovec{body_ ? body_.get() + in_body_ : nullptr, lacking},
                   iovec{front_.data() + in_front_, front_.size() - in_front_}};
  msghdr all{};
  all.msg_iov = parts.data();
  all.msg_iovlen = parts.size();
  const ssize_t got = recvmsg(fd(), &all, 0);
  if (got < 0 && tryAgain(errno)) return;
  if (got <= 0) {
    fail(got == 0 ? "the peer has closed the connection" : std::generic_category().message(errno));
    ended_ = true;
    return;
  }
  const std::size_t of_body = std::min<std::size_t>(got, lacking);
  in_body_ += of_body;
  in_front_ += got - of_body;
  if (body_ && of_body == lacking) {
    const StreamCommons::Buffer whole = std::move(body_);
    commons_.reported = in_body_ >= kWorthHolding ? &whole : nullptr;
    deliver(std::span(coming_header_).first(coming_.header_bytes), {whole.get(), in_body_});
    commons_.reported = nullptr;
  }
  parseFront();
}

void Stream::parseFront() {
  std::span<const std::byte> rest(front_.data(), in_front_);
  while (!ended_ && rest.size() >= sizeof(Prefix)) {
    std::memcpy(&coming_, rest.data(), sizeof(Prefix));
    if (!accept(coming_)) return;
    if (rest.size() < sizeof(Prefix) + coming_.header_bytes) break;
    const auto header = rest.subspan(sizeof(Prefix), coming_.header_bytes);
    rest = rest.subspan(sizeof(Prefix) + header.size());
    const auto payload = rest.first(std::min<std::size_t>(rest.size(), coming_.payload_bytes));
    rest = rest.subspan(payload.size());
    if (payload.size() < coming_.payload_bytes) {
      body_ = commons_.takeBuffer();
      in_body_ = payload.size();
      std::memcpy(body_.get(), payload.data(), payload.size());
      std::memcpy(coming_header_.data(), header.data(), header.size());
    } else {
      deliver(header, payload);
    }
  }
  std::memmove(front_.data(), rest.data(), rest.size());
  in_front_ = rest.size();
}

// False: no stream writes such a thing, and where the next frame begins is not known.
bool Stream::accept(const Prefix& prefix) {
  if (prefix.header_bytes > kMaxEncodedHeader || prefix.payload_bytes > commons_.max_payload ||
      prefix.taken > written_) {
    fail("the peer sent a malformed message");
    ended_ = true;
    return false;
  }
  onTaken(prefix.taken);
  return true;
}

void Stream::onTaken(std::uint64_t count) {
  while (!lent_.empty() && lent_.front().number <= count) finish(lent_, true);
}

std::optional<std::uint64_t> Stream::takeUntold() {
  if (untold_ < kMostLent / 2) return std::nullopt;
  untold_ = 0;
  return taken_;
}

void Stream::deliver(std::span<const std::byte> header, std::span<const std::byte> payload) {
  ++taken_;
  untold_ += payload.size();
  commons_.received += payload.size();
  commons_.observer.onMessage(peer_, header, payload);
}

// What has come by now can still be read; then read() finds the end.
void Stream::fail(const std::string& why) {
  if (why_.empty()) why_ = why;
  shutdown(fd(), SHUT_RDWR);
}

void Stream::close() {
  socket_ = {};
  ended_ = true;
  if (why_.empty()) why_ = "closed";
  while (!lent_.empty()) finish(lent_, false);
  while (!unsent_.empty()) finish(unsent_, false);
}

}  // namespace papilio::ucx
