#include "fault/vote_order.hpp"

#include <algorithm>
#include <utility>

namespace papilio::fault {

bool VoteOrder::skips() {
  if (skips_ == 0) return false;
  --skips_;
  return true;
}

VoteOrder::Step VoteOrder::begin() {
  if (committed_ahead_ > 0) {
    --committed_ahead_;
    return Step::committed;
  }
  if (std::exchange(is_next_open_, false)) return Step::closing;
  return skips() ? Step::staged : Step::opening;
}

VoteOrder::Step VoteOrder::onOpening(Worth worth, std::size_t committed) {
  constexpr std::uint32_t kMostSkips = 255;
  if (worth == Worth::yes || worth == Worth::no) was_worth_ = worth == Worth::yes;
  const bool is_worth = worth != Worth::cpu_tensor && was_worth_;
  skips_ = is_worth ? 0 : next_skips_;
  next_skips_ = is_worth ? 0 : std::min(2 * next_skips_ + 1, kMostSkips);
  if (committed > 0) return commit(committed);
  return is_worth ? Step::closing : Step::staged;
}

VoteOrder::Step VoteOrder::onClosing(std::size_t committed, bool opens_next) {
  if (committed == 0) return Step::staged;
  is_next_open_ = opens_next;
  return commit(committed);
}

VoteOrder::Step VoteOrder::commit(std::size_t calls) {
  committed_ahead_ = calls - 1;
  return Step::committed;
}

}  // namespace papilio::fault
