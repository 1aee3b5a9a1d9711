#include "fault/running_vote.hpp"

#include <algorithm>
#include <utility>

namespace papilio::fault {

RunVerdict judgeRun(const Votes& votes, const AttemptPlan& plan) {
  if (plan.nodes.size() != 1 || plan.calls == 0) return {};
  const auto members = plan.members().ranks();
  const HostBallot& first = votes[members.front().value];
  const auto holds_for_all = [&](const auto& holds) {
    return std::ranges::all_of(members, [&](Rank rank) { return holds(votes[rank.value]); });
  };
  for (std::size_t index = 0; index < plan.calls; ++index) {
    const auto has_finished = [&](const HostBallot& one) { return one.confirms > index; };
    const auto is_finite = [&](const HostBallot& one) { return (one.nonfinite >> index & 1) == 0; };
    const auto is_equal = [&](const HostBallot& one) {
      return one.checksums[index] == first.checksums[index];
    };
    if (!holds_for_all(has_finished)) return {.committed = index, .proceeds = index == 0};
    if (!holds_for_all(is_equal)) return {.committed = index, .corrupt = index == 0};
    if (!holds_for_all(is_finite)) return {.committed = index};
  }
  return {.committed = plan.calls};
}

void RunningVote::issue(std::uint32_t signature, bool can_launch) {
  calls_.push_back({signature, can_launch});
}

bool RunningVote::allowsNext() const {
  if (launched_ == calls_.size() || !calls_[launched_].can_launch) return false;
  if (launched_ == 0 && is_opened_) return true;
  return (is_running_ || is_opened_) && known_.contains(calls_[launched_].signature);
}

void RunningVote::describe(HostBallot& ballot, std::span<const Finished> finished) const {
  static_assert(kMaxOpenCalls <= 8 * sizeof ballot.nonfinite);
  if (ballot.has_nccl == 0 || !calls_.front().can_launch) return;
  ballot.ready = static_cast<std::uint8_t>(std::max<std::size_t>(launched_, 1));
  for (std::size_t index = 0; index < ballot.ready; ++index) {
    ballot.calls[index] = calls_[index].signature;
  }
  for (const Finished& call : finished) {
    ballot.checksums[ballot.confirms] = call.checksum;
    if (call.nonfinite) ballot.nonfinite |= static_cast<std::uint8_t>(1U << ballot.confirms);
    ++ballot.confirms;
  }
}

void RunningVote::onVerdict(const RunVerdict& verdict) {
  constexpr std::size_t kMostSignatures = 4096;
  is_opened_ = verdict.proceeds;
  is_running_ = verdict.committed > 0;
  if (known_.size() >= kMostSignatures) known_.clear();
  for (std::size_t index = 0; index < verdict.committed; ++index) {
    known_.insert(calls_.front().signature);
    calls_.pop_front();
    --launched_;
  }
}

std::size_t RunningVote::onStaged() {
  known_.erase(calls_.front().signature);
  calls_.pop_front();
  is_running_ = false;
  is_opened_ = false;
  return std::exchange(launched_, 0);
}

}  // namespace papilio::fault
