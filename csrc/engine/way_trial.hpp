// Which way of storing makes a whole call shorter: now and then one takes the other way. A timed
// copy (staged_copy.hpp) does not show what its readers gain or lose. Pure.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>

#include "core/checksum.hpp"

namespace papilio::engine {

class WayTrial {
 public:
  // Of the next call.
  Store way() const { return past_ != (until_trial_ == 0) ? Store::past : Store::through; }

  // What that call has cost. Any call may have been interrupted, so a trial has to beat the better
  // of the two before it, and twice running.
  void learn(double cost) {
    if (until_trial_ != 0) {
      usual_[--until_trial_ % usual_.size()] = cost;
      return;
    }
    const bool wins = cost < std::ranges::min(usual_);
    if (wins && won_) past_ = !past_;
    won_ = wins && !won_;
    until_trial_ = won_ ? kSoon : kSeldom;
  }

 private:
  static constexpr std::uint32_t kSoon = 2, kSeldom = 11;  // calls between two trials

  std::array<double, kSoon> usual_{};
  std::uint32_t until_trial_ = kSoon;
  bool past_ = false;
  bool won_ = false;
};

}  // namespace papilio::engine
