// Messages over one TCP connection, with two copies less than UCX makes of a large one: the kernel
// reads its payload where it was staged, and the engine may keep it where it arrived.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "core/wire.hpp"
#include "engine/descriptor.hpp"
#include "engine/transport.hpp"
#include "tcp_transport/lender.hpp"

namespace papilio::ucx {

using engine::kWorthHolding;  // and so a stream, and a buffer of its own

// What the streams of a process share.
struct StreamCommons {
  using Buffer = std::shared_ptr<std::byte>;  // of max_payload bytes

  // One that nobody else has: the first such, which is the likeliest to be in a cache.
  Buffer takeBuffer();

  engine::TransportObserver& observer;
  const std::uint32_t max_payload;
  Lender lender{};
  std::vector<Buffer> buffers{};
  const Buffer* reported = nullptr;  // holds the large payload of the running onMessage()
  std::uint64_t lent_now = 0;        // bytes
  std::uint64_t lent = 0;            // payload bytes so far, as the next two
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
};

class Stream {
 public:
  // Before each header on the wire.
  struct Prefix {
    std::uint32_t header_bytes = 0;
    std::uint32_t payload_bytes = 0;
    std::uint64_t taken = 0;  // so many of the receiver's messages has the sender read
  };

  // Lent and not known to be taken. Beyond that payloads are copied, so nothing ever waits for a
  // receiver's word, and a far or frozen peer keeps little memory.
  static constexpr std::uint64_t kMostLent = 2ULL << 20;
  static constexpr std::uint64_t kMostLentToAll = 16ULL << 20;

  // `socket` is connected, and does not block.
  Stream(Descriptor socket, engine::PeerId peer, StreamCommons& commons)
      : socket_(std::move(socket)), peer_(peer), commons_(commons) {}

  // As Transport::send(); the header has at most kMaxEncodedHeader bytes.
  void send(std::span<const std::byte> header, std::span<const std::byte> payload,
            engine::SendToken token);
  void write();  // what waits, as far as there is room
  void read();   // one long payload at most
  // The peer has read so many messages. It says so in each of its own.
  void onTaken(std::uint64_t count);
  // What it is time to tell the peer's onTaken() another way, as nothing goes to it.
  std::optional<std::uint64_t> takeUntold();
  // Closes the connection; sends that are open have failed.
  void close();

  int fd() const { return socket_.get(); }
  bool waitsForRoom() const { return !unsent_.empty(); }
  // All that came has been read, and nothing more will; why() says why.
  bool ended() const { return ended_; }
  const std::string& why() const { return why_; }

 private:
  struct Message {
    std::span<const std::byte> header;
    std::span<const std::byte> payload;
    engine::SendToken token = 0;
    std::uint64_t number = 0;  // from 1, once it is written
  };
  using Messages = std::list<Message>;  // nodes move between the lists

  bool writeFirst();
  ssize_t copySome(const Message& message, std::size_t upto);
  void onWritten();
  void finish(Messages& list, bool delivered);
  void readOnce();
  void parseFront();
  bool accept(const Prefix& prefix);
  void deliver(std::span<const std::byte> header, std::span<const std::byte> payload);
  void fail(const std::string& why);

  Descriptor socket_;
  const engine::PeerId peer_;
  StreamCommons& commons_;
  bool ended_ = false;
  std::string why_;

  Messages unsent_;
  Messages lent_;
  Messages spare_;
  Prefix going_;               // of the first of unsent_
  bool lends_ = false;         // the same
  std::size_t gone_ = 0;       // bytes of its frame
  std::uint64_t written_ = 0;  // messages
  std::uint64_t lent_now_ = 0;

  std::array<std::byte, 8 * 1024> front_;  // frames as they come, but for long payloads
  std::size_t in_front_ = 0;
  StreamCommons::Buffer body_;  // such a payload, while it comes
  std::size_t in_body_ = 0;
  Prefix coming_;
  std::array<std::byte, kMaxEncodedHeader> coming_header_;
  std::uint64_t taken_ = 0;
  std::uint64_t untold_ = 0;  // bytes taken since the peer last heard of it
};

}  // namespace papilio::ucx
