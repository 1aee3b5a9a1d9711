// The system calls that move a stream's frames through its socket, which does not block. A writer
// and a reader each belong to one thread at a time, but not necessarily to the same one.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "core/wire.hpp"
#include "tcp_transport/lender.hpp"

namespace papilio::tcp {

inline constexpr const char* kMalformedFrame = "the peer sent a malformed message";

// Precedes each header on the wire.
struct FramePrefix {
  std::uint32_t header_bytes = 0;
  std::uint32_t payload_bytes = 0;
  std::uint64_t taken = 0;  // how many of the receiver's messages the sender has read
};

using ReceiveBuffer = std::shared_ptr<std::byte>;

// Buffers for the largest payload. Thread-safe.
class BufferPool {
 public:
  explicit BufferPool(std::uint32_t bytes) : bytes_(bytes) {}

  std::uint32_t bufferBytes() const { return bytes_; }
  // Returns the first unused buffer, which is the likeliest to be in a cache.
  ReceiveBuffer take();

 private:
  const std::uint32_t bytes_;
  std::mutex mutex_;
  std::vector<ReceiveBuffer> buffers_;
};

struct OutgoingFrame {
  FramePrefix prefix;
  std::span<const std::byte> header;
  std::span<const std::byte> payload;
  bool lends = false;  // the kernel may keep reading the payload's pages
};

class FrameWriter {
 public:
  // Returns true when the kernel has the whole frame. Otherwise, the next call must pass the same
  // frame. An error shuts the socket down, so that the reader finds its end.
  bool write(int socket, const OutgoingFrame& frame, Lender& lender);
  const std::string& error() const { return error_; }

 private:
  ssize_t copy(int socket, const OutgoingFrame& frame, std::size_t payload_bytes) const;

  std::size_t written_ = 0;  // bytes of the current frame
  std::string error_;
};

// The spans are valid during the call that passes the frame.
struct IncomingFrame {
  std::uint64_t taken = 0;
  std::span<const std::byte> header;
  std::span<const std::byte> payload;
  ReceiveBuffer buffer{};  // if set, it holds the payload, which then stays valid with it
};

class FrameReader {
 public:
  using Deliver = std::function<void(const IncomingFrame&)>;

  // Reads at most one long payload. Returns false if the socket had nothing.
  bool read(int socket, BufferPool& buffers, const Deliver& deliver);
  // Why nothing more can be read; empty until then.
  const std::string& error() const { return error_; }

 private:
  bool readOnce(int socket, BufferPool& buffers, const Deliver& deliver);
  void parseFront(BufferPool& buffers, const Deliver& deliver);

  std::array<std::byte, 8 * 1024> front_;  // frames as they arrive, except for long payloads
  std::size_t in_front_ = 0;
  ReceiveBuffer body_;  // a long payload while it arrives
  std::size_t in_body_ = 0;
  FramePrefix prefix_;
  std::array<std::byte, kMaxEncodedHeader> header_;
  std::string error_;
};

}  // namespace papilio::tcp
