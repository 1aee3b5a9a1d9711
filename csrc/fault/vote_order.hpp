// The order of the collectives that a large average of GPU tensors issues (docs/adr/0060). A call
// is committed by a vote of an earlier call, or has an opening vote and a closing one, and is
// staged if neither commits it. A call that an earlier vote has opened omits its opening vote.
//
// A rank whose vote has failed cannot know the outcome. The order therefore depends only on
// commits, which need this rank's confirmation, and never on the reason for which a call is staged.
#pragma once

#include <cstddef>
#include <cstdint>

#include "fault/attempt_vote.hpp"

namespace papilio::fault {

class VoteOrder {
 public:
  enum class Step : std::uint8_t { opening, closing, staged, committed };

  // Counts a call that needs no vote, and returns false if the next one does. Votes that were not
  // worth it become rarer, so that a program with CPU tensors hardly pays for them.
  bool skips();
  // The first step of the next call.
  Step begin();
  // `committed` counts this call and those behind it.
  Step onOpening(Worth worth, std::size_t committed);
  // With `opens_next`, the call behind the committed ones is under way.
  Step onClosing(std::size_t committed, bool opens_next);

 private:
  Step commit(std::size_t calls);

  bool was_worth_ = true;  // the last answer for device tensors holds until there is another
  std::uint32_t skips_ = 0;
  std::uint32_t next_skips_ = 0;
  std::size_t committed_ahead_ = 0;
  bool is_next_open_ = false;
};

}  // namespace papilio::fault
