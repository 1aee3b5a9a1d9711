#include "fault/membership/departure.hpp"

#include <algorithm>

#include "fault/mutant.hpp"

namespace papilio::fault {

Departure::Step Departure::look(Time now, Rank rank, const Sight& sight) {
  if (!waits_.contains(rank)) return Step::wait;
  Other& other = others_[rank.value];
  if (sight.got != other.got) other = {other.told, sight.got, now};
  const bool silent = now - std::max(sight.heard, begun_) >= kSilence;
  if (silent || now - other.moved >= kStandstill) {
    onReleased(rank);
    return Step::wait;
  }
  if (other.told || !sight.flushed) return Step::wait;
  other.told = true;
  if (PAPILIO_MUTANT(leaver_waits_for_its_data)) onReleased(rank);
  return Step::say_leave;
}

std::optional<EarlyLeaves::Entry> EarlyLeaves::takeDue(std::uint64_t came) {
  if (early_.empty()) return std::nullopt;
  const Entry first = early_.front();
  if (first.second.behind > came && !PAPILIO_MUTANT(leave_counts_behind_the_data)) {
    return std::nullopt;
  }
  early_.pop_front();
  return first;
}

}  // namespace papilio::fault
