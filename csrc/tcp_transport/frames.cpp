#include "tcp_transport/frames.hpp"

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <new>
#include <system_error>

namespace papilio::tcp {

namespace {

// So many of the buffers that a burst has needed are kept.
constexpr std::size_t kBuffersKept = 96;

bool tryAgain(int error) { return error == EAGAIN || error == EINTR; }

iovec partOf(std::span<const std::byte> bytes) {
  return {const_cast<std::byte*>(bytes.data()), bytes.size()};
}

}  // namespace

ReceiveBuffer BufferPool::take() {
  const auto idle = [](const ReceiveBuffer& buffer) { return buffer.use_count() == 1; };
  const std::lock_guard lock(mutex_);
  while (buffers_.size() > kBuffersKept && idle(buffers_.back())) buffers_.pop_back();
  if (const auto found = std::ranges::find_if(buffers_, idle); found != buffers_.end()) {
    // use_count() orders nothing. Releasing a copy orders this thread after the last user's reads.
    ReceiveBuffer(*found).reset();
    return *found;
  }
  // The kernel copies page by page, and is fastest when both sides begin at a page.
  constexpr std::align_val_t kPage{4096};
  return buffers_.emplace_back(static_cast<std::byte*>(operator new(bytes_, kPage)),
                               [](std::byte* data) { operator delete(data, kPage); });
}

bool FrameWriter::write(int socket, const OutgoingFrame& frame, Lender& lender) {
  const std::size_t size = frame.payload.size();
  const std::size_t head = sizeof(FramePrefix) + frame.header.size();
  if (!error_.empty()) return false;
  while (written_ < head + size) {
    const bool pages = frame.lends && lender.works();
    const ssize_t taken = pages && written_ >= head
                              ? lender.lend(socket, frame.payload.subspan(written_ - head))
                              : copy(socket, frame, pages ? 0 : size);
    if (taken < 0) {
      if (tryAgain(errno)) return false;
      error_ = std::generic_category().message(errno);
      shutdown(socket, SHUT_RDWR);
      return false;
    }
    written_ += taken;
  }
  written_ = 0;
  return true;
}

// Copies the rest of the frame, but only the first `payload_bytes` of its payload.
ssize_t FrameWriter::copy(int socket, const OutgoingFrame& frame, std::size_t payload_bytes) const {
  std::array parts{partOf(std::as_bytes(std::span(&frame.prefix, 1))), partOf(frame.header),
                   partOf(frame.payload.first(payload_bytes))};
  std::size_t skip = written_;
  for (iovec& part : parts) {
    const std::size_t here = std::min(skip, part.iov_len);
    part = {static_cast<std::byte*>(part.iov_base) + here, part.iov_len - here};
    skip -= here;
  }
  msghdr all{};
  all.msg_iov = parts.data();
  all.msg_iovlen = parts.size();
  const int more = payload_bytes < frame.payload.size() ? MSG_MORE : 0;
  return sendmsg(socket, &all, MSG_NOSIGNAL | more);
}

bool FrameReader::read(int socket, BufferPool& buffers, const Deliver& deliver) {
  const bool between_frames = !body_;
  const bool found = readOnce(socket, buffers, deliver);
  // The payload has usually arrived together with its header.
  if (between_frames && body_ && error_.empty()) readOnce(socket, buffers, deliver);
  return found;
}

bool FrameReader::readOnce(int socket, BufferPool& buffers, const Deliver& deliver) {
  const std::size_t lacking = body_ ? prefix_.payload_bytes - in_body_ : 0;
  std::array parts{iovec{body_ ? body_.get() + in_body_ : nullptr, lacking},
                   iovec{front_.data() + in_front_, front_.size() - in_front_}};
  msghdr all{};
  all.msg_iov = parts.data();
  all.msg_iovlen = parts.size();
  const ssize_t got = recvmsg(socket, &all, 0);
  if (got < 0 && tryAgain(errno)) return false;
  if (got <= 0) {
    error_ =
        got == 0 ? "the peer has closed the connection" : std::generic_category().message(errno);
    return false;
  }
  const std::size_t of_body = std::min<std::size_t>(got, lacking);
  in_body_ += of_body;
  in_front_ += got - of_body;
  if (body_ && of_body == lacking) {
    const std::span<const std::byte> payload(body_.get(), in_body_);
    deliver(
        {prefix_.taken, std::span(header_).first(prefix_.header_bytes), payload, std::move(body_)});
  }
  parseFront(buffers, deliver);
  return true;
}

void FrameReader::parseFront(BufferPool& buffers, const Deliver& deliver) {
  std::span<const std::byte> rest(front_.data(), in_front_);
  while (rest.size() >= sizeof(FramePrefix)) {
    std::memcpy(&prefix_, rest.data(), sizeof(FramePrefix));
    if (prefix_.header_bytes > kMaxEncodedHeader || prefix_.payload_bytes > buffers.bufferBytes()) {
      error_ = kMalformedFrame;  // the beginning of the next frame is unknown
      return;
    }
    if (rest.size() < sizeof(FramePrefix) + prefix_.header_bytes) break;
    const auto header = rest.subspan(sizeof(FramePrefix), prefix_.header_bytes);
    rest = rest.subspan(sizeof(FramePrefix) + header.size());
    const auto payload = rest.first(std::min<std::size_t>(rest.size(), prefix_.payload_bytes));
    rest = rest.subspan(payload.size());
    if (payload.size() < prefix_.payload_bytes) {
      body_ = buffers.take();
      in_body_ = payload.size();
      std::memcpy(body_.get(), payload.data(), payload.size());
      std::memcpy(header_.data(), header.data(), header.size());
    } else {
      deliver({prefix_.taken, header, payload});
    }
  }
  std::memmove(front_.data(), rest.data(), rest.size());
  in_front_ = rest.size();
}

}  // namespace papilio::tcp
