// Measures the bytes per second from a peer while it sends one message after the other.
//
// Two moments matter. One is when the transport was last empty here, because data that waited in
// buffers says nothing about the network. The other is when the sender had nothing to send, as
// between two collectives, or when the pace changes. A *stretch* therefore goes from one message
// that emptied the transport to the next such message. A *train* is a series of stretches of one
// collective at about the same pace.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "core/ids.hpp"
#include "core/time.hpp"

namespace papilio::engine {

class Goodput {
 public:
  // A message of that collective is here. `emptied`: how often the transports were found empty so
  // far.
  void onReceived(Time now, Seq seq, std::uint64_t bytes, std::uint64_t emptied);
  // The median of the last trains; 0: there was none that would tell.
  double bytesPerSecond() const;

 private:
  struct Stretch {
    Duration took{};
    std::uint64_t bytes = 0;
    double pace() const { return toSeconds(took) / static_cast<double>(bytes); }
    void operator+=(const Stretch& other) {
      took += other.took;
      bytes += other.bytes;
    }
  };
  static constexpr std::uint32_t kLeastStretches = 3;
  static constexpr double kSamePace = 3;  // at most that much slower or faster
  // Long beside what a thread waits for a processor; or so much that it hardly matters.
  static constexpr Duration kLeastTime = 5ms;
  static constexpr std::uint64_t kPlenty = 4ULL << 20;
  static constexpr Duration kLongTrain = 250ms;
  static constexpr std::uint64_t kInFlight = 1000;  // collectives; further away is another group

  bool noteRound(Seq seq);  // a collective
  void add(const Stretch& stretch);
  void endTrain();

  Time last_{};                // when the newest message came …
  std::uint64_t emptied_ = 0;  // … and the transports had been empty that often
  Time begun_{};               // of the stretch that it belongs to
  std::uint64_t bytes_ = 0;    // of that
  Seq newest_;
  Stretch train_;
  std::uint32_t stretches_ = 0;
  std::array<double, 9> rates_{};
  std::size_t trains_ = 0;
};

}  // namespace papilio::engine
