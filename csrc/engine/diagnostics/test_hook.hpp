// Points of a round at which a test can hold a rank (tests/faults/chaos). Only one thread at a time
// may use it.
//
// Each group reads PAPILIO_TEST_HOOK=phase:seq:path once. When this rank first reaches that phase
// of the collective `seq`, its progress thread writes the phase to the FIFO `path`.at. It then
// blocks until the FIFO `path`.go delivers a byte or has no writer. A phase of the fast path holds
// the calling thread instead, in any collective from `seq` on, because timing decides which calls
// get there. If the variable is unset, a phase costs one comparison.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "core/ids.hpp"

namespace papilio::engine {

enum class TestPhase : std::uint8_t {
  before,        // the call is here, nothing of it has been sent
  contributing,  // the transport has one contribution, but not the later ones
  reducing,      // all contributions to one chunk are here, it has not been reduced
  returning,     // the transport has one result, but not the later ones
  // These phases belong to the fast path.
  posted,   // its data is in the common memory
  claimed,  // it is to make a part, and has not
  halfway,  // it has summed half the slices of a pairwise exchange
  taking,   // the attempt is done, but the tensor does not have the result
};

// By the name that it has above; nothing: there is no such phase.
std::optional<TestPhase> testPhase(std::string_view name);

class TestHook {
 public:
  // Throws std::invalid_argument for a text that it does not understand; nullptr: off.
  explicit TestHook(const char* text);

  // In an ordinary round.
  bool watches(Seq seq) const { return seq == seq_ && phase_ < TestPhase::posted; }
  void at(TestPhase phase, Seq seq) {
    if (seq == seq_ && phase == phase_) [[unlikely]] {
      hold();
    }
  }
  void inFastPath(TestPhase phase, Seq seq) {
    if (phase == phase_ && seq_ != Seq{0} && seq >= seq_) [[unlikely]] {
      hold();
    }
  }
  // Like at(), but it waits until the transport has the current message; see onPosted().
  void whenPosted(TestPhase phase, Seq seq) {
    if (seq == seq_ && phase == phase_) [[unlikely]] {
      due_ = true;
    }
  }
  void onPosted() {
    if (due_) [[unlikely]] {
      hold();
    }
  }

 private:
  void hold();

  TestPhase phase_ = TestPhase::before;
  Seq seq_;  // 0: off; collectives count from 1
  bool due_ = false;
  std::string path_;
};

}  // namespace papilio::engine
