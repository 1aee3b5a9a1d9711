#include "fault/nccl_route.hpp"

#include <algorithm>
#include <ranges>

namespace papilio::fault {

namespace {

// The self-tests run beside the training, so noise must not decide.
constexpr std::uint64_t kLeastSpeedup = 2;

auto castIn(const Votes& votes) { return votes | std::views::filter(&HostBallot::voted); }

}  // namespace

bool spansHosts(const Votes& votes) {
  const auto wants_it = [](const HostBallot& one) { return one.nccl_route >= NcclRoute::on_trial; };
  return !castIn(votes).empty() && std::ranges::all_of(castIn(votes), wants_it);
}

GpuRules rulesOf(const Votes& votes, GpuRules rules) {
  if (spansHosts(votes)) std::ranges::fill(rules.hosts.of, 0);
  return rules;
}

void NcclRouteTrial::describe(HostBallot& ballot, const Facts& facts) {
  if (facts.tcp_time != 0) tcp_time_ = facts.tcp_time;
  ballot.tcp_time = tcp_time_;
  ballot.nccl_time = facts.nccl_time;
  if (!facts.is_possible) return;
  if (facts.is_needed || stage_ == Stage::chosen) {
    ballot.nccl_route = NcclRoute::chosen;
  } else if (stage_ == Stage::on_trial) {
    ballot.nccl_route = NcclRoute::on_trial;
  } else if (stage_ == Stage::untried && facts.has_card) {
    ballot.nccl_route = NcclRoute::untried;
  }
}

void NcclRouteTrial::onVote(const Votes& votes, const AttemptPlan& plan) {
  auto cast = castIn(votes);
  const auto largest = [&](auto field) {
    return std::ranges::max(cast | std::views::transform(field));
  };
  if (std::ranges::contains(cast, NcclRoute::unavailable, &HostBallot::nccl_route)) return;
  const NcclRoute furthest = largest(&HostBallot::nccl_route);
  const bool uses_tcp = plan.nodes.size() > 1 && plan.calls > 0 && plan.route == GpuRoute::tcp;
  if (furthest >= NcclRoute::chosen) {
    stage_ = Stage::chosen;
  } else if (!spansHosts(votes)) {
    if (uses_tcp || furthest == NcclRoute::on_trial) stage_ = Stage::on_trial;
  } else if (plan.calls > 0) {
    const bool wins =
        kLeastSpeedup * largest(&HostBallot::nccl_time) < largest(&HostBallot::tcp_time);
    stage_ = wins ? Stage::chosen : Stage::rejected;
  }
}

}  // namespace papilio::fault
