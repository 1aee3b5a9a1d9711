// Messages over one TCP connection, with two copies less than UCX makes of a large one: the kernel
// reads its payload where it was staged, and the engine may keep it where it arrived.
//
// If there are socket threads, they move the large payloads. Small messages between those take the
// same way, and all others stay on the engine's thread, where they cost no wake-up.
#pragma once

#include <cstddef>
#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "engine/descriptor.hpp"
#include "engine/transport.hpp"
#include "tcp_transport/frames.hpp"
#include "tcp_transport/socket_threads.hpp"

namespace papilio::tcp {

using engine::kWorthHolding;  // and so a stream, and a buffer of its own

// What the streams of a process share.
struct StreamCommons {
  StreamCommons(engine::TransportObserver& listener, std::uint32_t max_payload)
      : observer(listener), buffers(max_payload) {}

  engine::TransportObserver& observer;
  BufferPool buffers;
  Lender lender;
  std::optional<SocketThreads> threads;
  const ReceiveBuffer* reported = nullptr;  // holds the large payload of the running onMessage()
  std::uint64_t lent_now = 0;               // bytes
  std::uint64_t lent = 0;                   // payload bytes so far, as the next three
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
  std::uint64_t threaded = 0;  // that the socket threads have sent or received
};

class Stream {
 public:
  // The limit on lent bytes that the receiver has not acknowledged. Further payloads are copied, so
  // no send waits for an acknowledgement, and a distant or frozen peer retains little memory.
  static constexpr std::uint64_t kMostLent = 2ULL << 20;
  static constexpr std::uint64_t kMostLentToAll = 16ULL << 20;

  // `socket` is connected, and does not block.
  Stream(Descriptor socket, engine::PeerId peer, StreamCommons& commons);
  ~Stream();
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;

  // As Transport::send(); the header has at most kMaxEncodedHeader bytes.
  void send(std::span<const std::byte> header, std::span<const std::byte> payload,
            engine::SendToken token);
  void write();  // what waits, as far as there is room
  void read();   // one long payload at most
  // Handles what the socket threads have done.
  void collect();
  // The peer has read so many messages. It says so in each of its own.
  void onTaken(std::uint64_t count);
  // What it is time to tell the peer's onTaken() another way, as nothing goes to it.
  std::optional<std::uint64_t> takeUntold();
  // Closes the connection; sends that are open have failed.
  void close();

  int fd() const { return socket_.get(); }
  // Whether the caller is to call write() and read() when the socket is ready for them.
  bool waitsForRoom() const { return !threaded_ && !unsent_.empty(); }
  bool waitsForData() const { return !thread_reads_; }
  // All that came has been read, and nothing more will; why() says why.
  bool ended() const { return ended_; }
  const std::string& why() const { return why_; }

 private:
  struct Message {
    OutgoingFrame frame;
    engine::SendToken token = 0;
    std::uint64_t number = 0;  // from 1
  };
  using Messages = std::list<Message>;  // nodes move between the lists

  void onWritten();
  void finish(Messages& list, bool delivered);
  void handleResults();
  void deliver(const IncomingFrame& frame);
  void noteError(const std::string& why);
  void end(const std::string& why);

  Descriptor socket_;
  const engine::PeerId peer_;
  StreamCommons& commons_;
  bool ended_ = false;
  std::string why_;

  FrameWriter writer_;
  Messages unsent_;
  Messages lent_;
  Messages spare_;
  std::uint64_t numbered_ = 0;  // messages
  std::uint64_t taken_by_peer_ = 0;
  std::uint64_t lent_now_ = 0;

  FrameReader reader_;
  std::uint64_t taken_ = 0;
  std::uint64_t untold_ = 0;  // bytes taken since the peer last heard of it

  std::shared_ptr<ThreadedSocket> threaded_;  // null without socket threads
  SocketResults results_;
  bool thread_reads_ = false;
  std::uint64_t large_until_ = 0;  // further large payloads are expected up to this message
};

}  // namespace papilio::tcp
