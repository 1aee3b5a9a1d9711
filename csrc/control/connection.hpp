// One framed TLS connection. Reads whole frames, queues writes within a limit, reports its end
// once. Everything happens with the drive lock in hand.
#pragma once

#include <asio.hpp>

#include <cstddef>
#include <functional>
#include <list>
#include <memory>
#include <span>
#include <vector>

#include "engine/control_plane.hpp"
#include "tls/session.hpp"

namespace papilio::control {

enum class Kind : std::uint8_t {
  secured,  // never sent: the connection reports that the peer is authenticated
  // These two keep their numbers in all versions, so that a version mismatch can be explained.
  link_hello,
  refusal,
  hello,
  data,
  ping,
  pong,
  bye,
  stream,  // the last frame of a connection that continues in clear: stream_call.hpp
  // link/channel.hpp
  numbered,
  acknowledgement,
  filler,
  tensor,
  mail,
  // link/forwarder.hpp
  forward,
  ring,
  pick_up,
  forwarding,
  // link/round_trip.hpp
  echo_request,
  echo,
  // clients/service.hpp. Miners write this number themselves, in papilio/_miners/transport/wire.py.
  client,
};
inline constexpr auto kKindLast = static_cast<std::uint8_t>(Kind::client);

class Connection : public std::enable_shared_from_this<Connection> {
 public:
  using Socket = asio::ip::tcp::socket;
  using FrameFn = std::function<void(Kind, std::span<const std::byte>)>;
  // `broken_rules`: the peer sent something that no frame can be.
  using EndFn = std::function<void(std::error_code error, bool broken_rules)>;

  Connection(Socket socket, engine::DriveLock& drive_lock);

  // Starts a TLS session; no frame may be sent before Kind::secured. A second call nests another
  // session in the first one, for a peer behind a forwarding member.
  void secure(const tls::Context& context, tls::Role role);
  const tls::Session& session() const { return sessions_.back(); }
  bool nested() const { return sessions_.size() > 1; }
  // From now on, everything that arrives is sent to `other`, through a bounded buffer.
  void forwardTo(const std::shared_ptr<Connection>& other);
  // Runs whenever the kernel has taken a part of the backlog.
  void onWritten(std::function<void()> handler) { on_written_ = std::move(handler); }
  std::size_t backlog() const { return queue_.size() + (writing_ ? outgoing_.size() : 0); }
  std::uint64_t bytesRead() const { return bytes_read_; }

  // Starts reading. Neither function runs after close().
  void start(FrameFn on_frame, EndFn on_end);
  // Both may be replaced when the connection changes hands (handshake, parked, up).
  void handOver(FrameFn on_frame, EndFn on_end);
  // False: the queue is full or the connection has ended.
  bool send(Kind kind, std::span<const std::byte> body, std::span<const std::byte> more = {});
  // Frames may grow to this size from now on (64 KiB during the handshake).
  void limitFrames(std::size_t bytes) { max_frame_ = bytes; }
  // No frame is handed out, and nothing is read, until resume(): what the other side sends
  // meanwhile waits in the kernel, which bounds it.
  void pause() { paused_ = true; }
  void resume();
  // Handles what has already arrived, without waiting.
  void drain();
  void close();
  engine::Descriptor releaseSocket();  // closes everything else
  bool flushed() const { return queue_.empty() && !writing_; }
  bool open() const { return open_; }
  Socket& socket() { return socket_; }

 private:
  static constexpr std::size_t kQueueLimit = 1 << 20;
  static constexpr std::size_t kLargestRead = 128 << 10;
  static constexpr std::size_t kPrefix = 5;  // u32 length of the body, u8 kind

  void read();
  std::error_code readOnce();
  void take(std::span<const std::byte> bytes, std::size_t first_session);
  void seal(std::span<const std::byte> plain);
  void forward(Connection& to);
  void consume();
  void write();
  void end(std::error_code error, bool broken_rules);

  Socket socket_;
  engine::DriveLock& drive_lock_;
  FrameFn on_frame_;
  EndFn on_end_;
  std::size_t max_frame_ = 64 * 1024;
  std::vector<std::byte> input_;
  std::vector<std::byte> chunk_ = std::vector<std::byte>(4096);  // grows with the traffic
  std::list<tls::Session> sessions_;                             // outermost first
  std::vector<std::byte> frame_;
  std::vector<std::byte> inner_;  // the ciphertext of a nested session
  std::function<void()> on_written_;
  std::weak_ptr<Connection> forwards_to_;
  std::uint64_t bytes_read_ = 0;
  std::size_t consumed_ = 0;  // of input_
  bool secured_ = false;
  std::vector<std::byte> queue_;  // waits while a write is under way
  std::vector<std::byte> outgoing_;
  bool writing_ = false;
  bool open_ = true;
  bool consuming_ = false;
  bool reading_ = false;
  bool paused_ = false;
};

using ConnectionPtr = std::shared_ptr<Connection>;

}  // namespace papilio::control
