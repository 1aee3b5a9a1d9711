// The dialing end of ControlPlane::openStream(). Everything happens with the drive lock in hand.
//
// After the TLS handshake, the dialer sends a StreamFrame, and the listener answers with one byte
// in clear. The dialer must not write before that, because the listener would read those bytes as
// TLS. The transport exchanges the answer for its own stream itself (tcp_transport/streams.hpp).
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>

#include "control/link/call.hpp"

namespace papilio::control {

// The body of Kind::stream.
struct StreamFrame {
  std::uint64_t process = 0;  // of the dialer
  std::uint64_t key = 0;
};

// Sends the listener's answer. Returns false if the connection has broken.
bool acceptStream(const engine::Descriptor& socket);

// It keeps itself alive until it has delivered the socket or given up.
class StreamCall : public std::enable_shared_from_this<StreamCall> {
 public:
  struct Owner {
    std::function<bool()> wanted;
    std::function<bool(const Connection&)> is_peer;  // checks who has been authenticated
    std::function<void(engine::Descriptor)> deliver;
  };

  StreamCall(Site& site, Endpoint endpoint, std::uint64_t key, Owner owner);
  void dial();

 private:
  using Clock = std::chrono::steady_clock;

  void onSecured(Call& call);
  void awaitAnswer(const ConnectionPtr& connection);
  void deliver(Connection& connection);
  void retry();

  Site& site_;
  const Endpoint endpoint_;
  const std::uint64_t key_;
  const Owner owner_;
  const Clock::time_point deadline_ = Clock::now() + engine::kSocketLimit;
  asio::steady_timer timer_;
  Duration backoff_{};
  char answer_ = 0;
};

}  // namespace papilio::control
