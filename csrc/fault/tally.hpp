// How a huddle stands (engine/fast_path/fast_path.hpp): one word that all ranks of a host change by
// compare-and-swap, so that all learn the same end, whoever stops wherever. It ends `done` when all
// its parts have been made, or `off` when a rank has given it up before that. Pure.
#pragma once

#include <cstdint>
#include <optional>

#include "core/ids.hpp"
#include "core/time.hpp"

namespace papilio::fault {

// What the machine hears of each rank of a huddle that is done.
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
  // What follows; nothing where the round has ended, or that part has a maker.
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
  // From the lowest bit: two flags, how many parts are made, which have a maker, the round.
  static constexpr std::uint64_t kOff = 1, kDone = 2, kMade = 4, kClaimed = 64;
  static constexpr std::uint64_t kRound = kClaimed << kMostChunks;
  static_assert(kMostChunks < kClaimed / kMade);

  Seq seq() const { return Seq{word_ / kRound}; }
  std::uint64_t of(Seq round) const { return seq() == round ? word_ : round.value * kRound; }

  std::uint64_t word_;
};

}  // namespace papilio::fault
