// Points of a round at which a test can hold a rank exactly (tests/faults/chaos). One thread at a
// time.
//
// PAPILIO_TEST_HOOK=phase:seq:path, read once for each group. The first time that this rank is in
// that phase of its collective `seq`, its progress thread writes the phase to the FIFO `path`.at
// and stands still until a byte comes, or nobody is left to send one, from the FIFO `path`.go.
// A phase of a huddle holds the calling thread, and in any collective from `seq` on: which of them
// get there is a matter of timing.
// Unset, which it is outside of tests, a phase costs one comparison.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "core/ids.hpp"

namespace papilio::engine {

enum class TestPhase : std::uint8_t {
  before,        // the call is here, nothing of it has been sent
  contributing,  // one contribution has been given to the lane, the next ones have not
  reducing,      // all contributions to one chunk are here, it has not been reduced
  returning,     // one result has been given to the lane, the next ones have not
  // Of a huddle.
  posted,   // its data is in the common memory
  claimed,  // it is to make a part, and has not
  halfway,  // it has summed half the slices of a duet
  taking,   // the huddle is done, the tensor does not have the result
};

// By the name that it has above; nothing: there is no such phase.
std::optional<TestPhase> testPhase(std::string_view name);

class TestHook {
 public:
  // Throws std::invalid_argument for a text that it does not understand; nullptr: off.
  explicit TestHook(const char* text);

  bool watches(Seq seq) const { return seq == seq_ && phase_ < TestPhase::posted; }  // the long way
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
  // As at(), as soon as what is being produced has been given to the lane: see onPosted().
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
