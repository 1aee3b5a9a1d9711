// The state of an attempt at the fast path (engine/fast_path/fast_path.hpp). All ranks of a host
// change this one integer by compare-and-swap, so all see the same outcome, wherever one of them
// stops. The outcome is `done` when all chunks are reduced, or `off` if a rank has cancelled
// before. This class is pure.
#pragma once

#include <cstdint>
#include <optional>

#include "core/ids.hpp"
#include "core/time.hpp"

namespace papilio::fault {

// What the machine learns about each rank from a finished attempt.
struct Posted {
  Time came;                        // by the clock of the host
  std::uint16_t result_digest = 0;  // what a contribution would have said (digest_check.hpp)
};

class Tally {
 public:
  static constexpr std::uint32_t kMostChunks = 8;
  enum class End : std::uint8_t { open, done, off };

  explicit Tally(std::uint64_t word) : word_(word) {}
  std::uint64_t word() const { return word_; }

  // A later round is named only by a rank that has left this one undone.
  End endOf(Seq round) const {
    if (seq() < round) return End::open;
    if (seq() > round || (word_ & kOff) != 0) return End::off;
    return (word_ & kDone) != 0 ? End::done : End::open;
  }
  // These return the next state, or nothing if the round has ended or the chunk is already claimed.
  std::optional<Tally> withClaim(Seq round, std::uint32_t chunk) const {
    if (endOf(round) != End::open || (of(round) & kClaimed << chunk) != 0) return std::nullopt;
    return Tally(of(round) | kClaimed << chunk);
  }
  std::optional<Tally> withMade(Seq round, std::uint32_t chunks) const {
    if (endOf(round) != End::open) return std::nullopt;
    const std::uint64_t next = of(round) + kMade;
    return Tally(next % kClaimed / kMade == chunks ? next | kDone : next);
  }
  std::optional<Tally> calledOff(Seq round) const {
    if (endOf(round) != End::open) return std::nullopt;
    return Tally(of(round) | kOff);
  }

 private:
  // From the lowest bit: two flags, the number of reduced chunks, the claimed chunks, and the
  // round.
  static constexpr std::uint64_t kOff = 1, kDone = 2, kMade = 4, kClaimed = 64;
  static constexpr std::uint64_t kRound = kClaimed << kMostChunks;
  static_assert(kMostChunks < kClaimed / kMade);

  Seq seq() const { return Seq{word_ / kRound}; }
  std::uint64_t of(Seq round) const { return seq() == round ? word_ : round.value * kRound; }

  std::uint64_t word_;
};

}  // namespace papilio::fault
