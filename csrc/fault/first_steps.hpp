// Which averages may take a rank much longer than it will ever take again: it may still compile
// what it is about to send, at its first step or, when shapes have changed since, at the second
// one.
#pragma once

#include <cstdint>
#include <map>

#include "core/ids.hpp"
#include "fault/mutant.hpp"

namespace papilio::fault {

class FirstSteps {
 public:
  // `rounds`: so many averages after the group's beginning nothing is new any more.
  explicit FirstSteps(std::uint32_t rounds) : left_(rounds) {}

  // The local rank enters an average of that kind. Returns what includes() said before.
  bool enter(SchemaHash schema) {
    const bool one = includes(schema);
    if (left_ > 1) {
      --left_;
      ++seen_[schema];
    } else {
      left_ = 0;
      seen_.clear();
    }
    return one;
  }
  bool over() const { return left_ == 0; }
  // All enter the same averages in the same order, so all that have come to one say the same of it.
  bool includes(SchemaHash schema) const {
    if (over() || PAPILIO_MUTANT(first_steps_are_waited_for)) return false;
    const auto found = seen_.find(schema);
    return found == seen_.end() || found->second < kTimes;
  }

 private:
  static constexpr std::uint32_t kTimes = 2;
  std::uint32_t left_;
  std::map<SchemaHash, std::uint32_t> seen_;
};

}  // namespace papilio::fault
