// One end of a message channel that outlives its connections. The sender numbers its messages and
// retains them until they are acknowledged, so the receiver gets each one once and in order. This
// is a pure state machine; control/link/channel.hpp connects it to sockets.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <vector>

#include "core/time.hpp"

namespace papilio {

class Resumption {
 public:
  static constexpr Duration kHeartbeat = 400ms;
  // A peer that reads without acknowledging gets no more than this.
  static constexpr std::uint64_t kMostUnacknowledged = 32ULL << 20;

  struct Message {
    std::uint64_t number = 0;  // counted from 0
    std::vector<std::byte> bytes;
  };

  // Exactly one of the two ends is `odd`.
  explicit Resumption(bool odd) : odd_(odd) {}

  // Either end may dial at any time. The dialer numbers the connection, and both ends keep the one
  // with the highest number, so they agree without a further exchange.
  std::uint64_t propose();
  // `received` is the peer's received(). Returns false if the connection must be closed instead.
  bool adopt(Time now, std::uint64_t connection, std::uint64_t received);
  void onClosed() { connected_ = false; }
  void onBytes(Time now) { heard_ = now; }
  Time heard() const { return heard_; }
  // If not, the owner dials a replacement, and keeps the connection until that is ready.
  bool healthy(Time now, Duration round_trip) const;

  void push(std::vector<std::byte> bytes);
  // Returns the next message to write, or null. It is valid until the next call of any method.
  const Message* next();
  // Returns false if the peer acknowledges a message that was never written.
  bool onAcknowledged(std::uint64_t count);
  void discard();
  std::uint64_t unsentBytes() const { return unsent_bytes_; }
  std::uint64_t retainedBytes() const { return retained_bytes_; }  // including the unsent ones

  enum class Arrival : std::uint8_t { fresh, duplicate, invalid };
  Arrival onMessage(std::uint64_t number, std::size_t bytes);
  std::uint64_t received() const { return received_; }
  // Returns the count to send if an acknowledgement is due. It also serves as the heartbeat.
  std::optional<std::uint64_t> takeAcknowledgement(Time now);

 private:
  bool odd_;
  bool connected_ = false;
  std::uint64_t proposed_ = 0;
  std::uint64_t adopted_ = 0;
  Time heard_{};

  std::deque<Message> retained_;
  std::uint64_t acknowledged_ = 0;
  std::uint64_t next_ = 0;     // on the current connection
  std::uint64_t written_ = 0;  // on any connection
  std::uint64_t unsent_bytes_ = 0;
  std::uint64_t retained_bytes_ = 0;

  std::uint64_t received_ = 0;
  std::uint64_t unreported_bytes_ = 0;
  Time reported_{};
};

}  // namespace papilio
