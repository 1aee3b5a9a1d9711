// One attempt to open an authenticated connection, directly or through a forwarding member.
#pragma once

#include "control/link/site.hpp"

namespace papilio::control {

class Call : public std::enable_shared_from_this<Call> {
 public:
  static constexpr Duration kHandshakeTime = 7s;

  struct Target {
    Endpoint endpoint;
    // If set, the member at the endpoint forwards the connection to this process.
    std::optional<ProcessId> behind{};
    Duration delay{};
    Duration handshake_time = kHandshakeTime;
  };
  // slow: the host has accepted the connection, and the handshake has timed out.
  enum class Failure : std::uint8_t { nobody_listens, other_job, slow, other };
  // Gets Kind::secured and all later frames, until release() or cancel().
  using FrameFn = std::function<void(Call&, Kind, ByteView)>;
  using FailFn = std::function<void(Call&, Failure, const std::string& why)>;

  Call(Site& site, Target target, FrameFn on_frame, FailFn on_failure);
  // The call keeps itself alive until it is over, which takes at most ten seconds by default.
  static std::shared_ptr<Call> start(Site& site, const Target& target, FrameFn on_frame,
                                     FailFn on_failure);

  const Target& target() const { return target_; }
  bool over() const { return over_; }
  Connection& connection() { return *connection_; }
  ConnectionPtr release();  // the caller must hand the connection over or close it
  void cancel();

 private:
  void after(Duration delay, void (Call::*action)());
  void connect();
  void onConnected(std::error_code error);
  void onFrame(Kind kind, ByteView body);
  void expire() { fail(connection_ ? Failure::slow : Failure::other, "no answer"); }
  void fail(Failure failure, const std::string& why);

  Site& site_;
  const Target target_;
  const FrameFn on_frame_;
  const FailFn on_failure_;
  asio::steady_timer timer_;
  Connection::Socket socket_;
  ConnectionPtr connection_;
  bool over_ = false;
};

}  // namespace papilio::control
