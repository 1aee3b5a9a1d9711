#include "fault/host_vote.hpp"

#include <algorithm>
#include <cmath>

namespace papilio::fault {

HostPlan planHostSum(std::span<const HostBallot> ballots, const ContributorSet& local) {
  HostPlan plan;
  ContributorSet banned;
  std::uint64_t communicator = 0;
  for (const HostBallot& ballot : ballots) {
    banned = banned | ballot.banned;
    if (!local.contains(ballot.rank)) continue;
    plan.ranks.insert(ballot.rank);
    plan.weight += static_cast<double>(ballot.weight);
    communicator = ballot.communicator;
  }
  if (plan.ranks.count() < 2) return plan;
  bool connected = communicator != 0;
  bool may_start = true;
  bool usable = (banned & plan.ranks).empty() && std::isfinite(plan.weight) && plan.weight > 0;
  for (const HostBallot& ballot : ballots) {
    if (!local.contains(ballot.rank)) continue;
    connected = connected && ballot.communicator == communicator && ballot.connected == plan.ranks;
    may_start = may_start && ballot.may_start != 0;
    usable = usable && ballot.yes != 0;
  }
  if (connected) {
    plan.step = usable ? HostPlan::Step::sum : HostPlan::Step::keep;
  } else if (may_start) {
    plan.step = HostPlan::Step::start;
  }
  return plan;
}

bool confirmsHostSum(std::span<const HostBallot> ballots, const HostPlan& plan) {
  ContributorSet missing = plan.ranks;
  for (const HostBallot& ballot : ballots) {
    if (ballot.yes != 0) missing.erase(ballot.rank);
  }
  return plan.step == HostPlan::Step::sum && missing.empty();
}

void RestartBackoff::onFailure(Time now) {
  constexpr Duration kLongest = 300s;
  const bool repeated = failed_ && now < last_ + pause_ + kLongest;
  pause_ = repeated ? std::clamp<Duration>(2 * pause_, 1s, kLongest) : Duration{};
  failed_ = true;
  last_ = now;
}

}  // namespace papilio::fault
