// One-byte messages between ranks, for the backend's own use: they work while collectives are
// stuck.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <vector>

#include "engine/engine.hpp"

namespace papilio::pg {

// Some that are under way, by number. Their memory lives until the engine has let go of it. The
// destructor ends those that are open, unless they were left to the engine.
class ByteMessages {
 public:
  using Millis = std::chrono::milliseconds;
  using Clock = std::chrono::steady_clock;

  ByteMessages(std::shared_ptr<engine::Group> group, std::size_t count)
      : group_(std::move(group)), state_(std::make_shared<State>(count)), seqs_(count) {}
  ~ByteMessages() { cancelOpen(); }
  ByteMessages(const ByteMessages&) = delete;
  ByteMessages& operator=(const ByteMessages&) = delete;

  // Tags below zero belong to the backend.
  void send(std::size_t i, Rank to, std::int32_t tag, std::byte value, Millis timeout);
  void receive(std::size_t i, Rank from, std::int32_t tag, Millis timeout);
  // The error it ended with; deadline_exceeded when it has not ended by then.
  fault::RoundError wait(std::size_t i, Clock::time_point until);
  void leaveToEngine() { seqs_.clear(); }
  std::byte value(std::size_t i) const { return state_->bytes[i]; }

 private:
  struct State {
    explicit State(std::size_t count) : bytes(count), errors(count) {}
    std::mutex mutex;
    std::condition_variable ended;
    std::vector<std::byte> bytes;
    std::vector<std::optional<fault::RoundError>> errors;  // nullopt: under way
  };

  void start(std::size_t i, Rank peer, std::int32_t tag, bool sends, Millis timeout);
  void cancelOpen();

  std::shared_ptr<engine::Group> group_;
  std::shared_ptr<State> state_;
  std::vector<std::optional<Seq>> seqs_;
};

}  // namespace papilio::pg
