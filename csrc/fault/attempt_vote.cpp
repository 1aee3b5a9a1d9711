#include "fault/attempt_vote.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <optional>

#include "core/hash.hpp"

namespace papilio::fault {

namespace {

const HostBallot& firstBallotOf(const Votes& votes, const ContributorSet& ranks) {
  return votes[lowest(ranks, Rank{0}).value];
}

template <class Predicate>
bool allBallots(const Votes& votes, const ContributorSet& ranks, Predicate holds) {
  bool all = true;
  ranks.forEach([&](Rank rank) { all = all && holds(votes[rank.value]); });
  return all;
}

// A route is as slow as its slowest rank. The self-test runs beside the training, so a route that
// needs more copies must win by a margin that noise does not give it.
std::optional<GpuRoute> fastestRoute(const Votes& votes, const ContributorSet& members) {
  constexpr std::array<double, kGpuRoutes> kHandicaps{3.0, 1.5, 1.0};
  std::optional<GpuRoute> fastest;
  double best = std::numeric_limits<double>::infinity();
  for (std::size_t route = 0; route < kGpuRoutes; ++route) {
    std::uint16_t slowest = 0;
    const bool usable = allBallots(votes, members, [&](const HostBallot& ballot) {
      slowest = std::max(slowest, ballot.route_times[route]);
      return ballot.route_times[route] != 0;
    });
    if (!usable || slowest * kHandicaps[route] > best) continue;
    best = slowest * kHandicaps[route];
    fastest = static_cast<GpuRoute>(route);
  }
  return fastest;
}

// Decides on the connections between the nodes, and returns whether the batch can use them.
bool planNetwork(const Votes& votes, AttemptPlan& plan) {
  const ContributorSet members = plan.members();
  if (plan.nodes.size() == 1) {
    return allBallots(votes, members,
                      [](const HostBallot& ballot) { return ballot.network == Instance{}; });
  }
  const Instance network = firstBallotOf(votes, members).network;
  const auto has_it = [&](const HostBallot& ballot) { return ballot.network == network; };
  if (network.members != digestOf(plan.nodes) || !allBallots(votes, members, has_it)) {
    plan.offers = (1U << kGpuRoutes) - 1;
    members.forEach([&](Rank rank) { plan.offers &= votes[rank.value].offers; });
    plan.competes = allBallots(votes, members, [](const HostBallot& ballot) {
      return ballot.nccl_route != NcclRoute::unavailable;
    });
    if (plan.offers != 0) plan.network = AttemptPlan::Network::connect;
    return false;
  }
  plan.network = AttemptPlan::Network::keep;
  const auto route = fastestRoute(votes, members);
  plan.route = route.value_or(GpuRoute::tcp);
  return route.has_value();
}

std::size_t commonCalls(const Votes& votes, const ContributorSet& members) {
  const HostBallot& first = firstBallotOf(votes, members);
  std::size_t count = 0;
  const auto has_next = [&](const HostBallot& ballot) {
    return ballot.ready > count && ballot.calls[count] == first.calls[count];
  };
  while (count < kMaxOpenCalls && allBallots(votes, members, has_next)) ++count;
  return count;
}

// The additions of a sum of n terms, in any order, are off by at most n - 1 roundings of their
// magnitudes. The bound is twice that, so a correct sum never fails.
bool isPlausibleSum(const Votes& votes, const ContributorSet& ranks) {
  constexpr double kFlushedSubnormals = 1e-25;
  using Float = std::numeric_limits<float>;
  double drift = 0;
  double magnitude = 0;
  ranks.forEach([&](Rank rank) {
    drift += votes[rank.value].drift;
    magnitude += votes[rank.value].magnitude;
  });
  if (!(magnitude < static_cast<double>(Float::max()) / 2)) return true;  // NaN, Inf or an overflow
  const double bound = ranks.count() * static_cast<double>(Float::epsilon()) * magnitude;
  return std::abs(drift) <= bound + kFlushedSubnormals;
}

}  // namespace

const char* name(GpuRoute route) {
  switch (route) {
    case GpuRoute::tcp: return "tcp";
    case GpuRoute::rdma: return "rdma";
    case GpuRoute::direct: return "direct";
  }
  return "";
}

Nodes nodesOf(const Votes& votes, const GpuRules& rules) {
  const ContributorSet voters = votersOf(votes);
  Nodes nodes;
  bool uses_nccl = false;
  bool splits_a_host = false;
  for (ContributorSet left = voters; !left.empty();) {
    const Rank first = lowest(left, Rank{0});
    const ContributorSet local = (rules.hosts.with(first) & voters) | only(first);
    const bool together = canUseNccl(votes, local);
    Node& node = nodes.emplace_back(Node{together ? local : only(first)});
    node.ranks.forEach(
        [&](Rank rank) { node.weight += static_cast<double>(votes[rank.value].weight); });
    uses_nccl = uses_nccl || together;
    splits_a_host = splits_a_host || node.ranks != local;
    left = left - node.ranks;
  }
  if (uses_nccl) return nodes;
  const bool gains = rules.kernels && nodes.size() > 1 && (rules.flat || !splits_a_host);
  return gains ? nodes : Nodes{};
}

std::uint32_t digestOf(const Nodes& nodes) {
  std::uint64_t hash = 0;
  for (const Node& node : nodes) hash = hashCombine(hash, digestOf(node.ranks));
  return static_cast<std::uint32_t>(hash) | 1;
}

Worth worthOf(const Votes& votes, const GpuRules& rules, bool is_own_on_device) {
  const auto on_device = [](const HostBallot& ballot) { return ballot.on_device != 0; };
  if (!is_own_on_device || !allBallots(votes, votersOf(votes), on_device)) return Worth::cpu_tensor;
  if (!isComplete(votes)) return Worth::unknown;
  return nodesOf(votes, rules).empty() ? Worth::no : Worth::yes;
}

ContributorSet AttemptPlan::members() const {
  ContributorSet all;
  for (const Node& node : nodes) all = all | node.ranks;
  return all;
}

double AttemptPlan::weight() const {
  double total = 0;
  for (const Node& node : nodes) total += node.weight;
  return total;
}

AttemptPlan planAttempt(const Votes& votes, const GpuRules& rules) {
  AttemptPlan plan{nodesOf(votes, rules)};
  if (plan.nodes.empty() || (plan.nodes.size() > 1 && !rules.kernels)) return plan;
  const auto is_ready = [&](const Node& node) {
    if (node.ranks.count() == 1) return std::isfinite(node.weight) && node.weight > 0;
    return planHostSum(votes, node.ranks).step == HostPlan::Step::sum;
  };
  if (planNetwork(votes, plan) && std::ranges::all_of(plan.nodes, is_ready)) {
    plan.calls = commonCalls(votes, plan.members());
  }
  return plan;
}

std::vector<std::size_t> divideIntoBatches(std::span<const std::uint64_t> numels,
                                           std::size_t most) {
  std::vector<std::size_t> sizes;
  std::uint64_t elements = 0;
  for (const std::uint64_t numel : numels) {
    elements += numel;
    if (sizes.empty() || sizes.back() == kMaxBatch || elements > kMostBatchElements) {
      if (sizes.size() == most) break;
      sizes.push_back(0);
      elements = numel;
    }
    ++sizes.back();
  }
  return sizes;
}

AttemptDecision judgeAttempt(const Votes& votes, const AttemptPlan& plan, bool drops_nonfinite) {
  const ContributorSet members = plan.members();
  AttemptDecision decision;
  if (plan.calls == 0 || !allConfirm(votes, members)) return decision;
  std::uint64_t balance = 0;
  members.forEach([&](Rank rank) { balance += votes[rank.value].balance; });
  const auto hold_equal_results = [&](const ContributorSet& ranks) {
    const std::uint64_t result = firstBallotOf(votes, ranks).result;
    return allBallots(votes, ranks,
                      [&](const HostBallot& ballot) { return ballot.result == result; });
  };
  for (const Node& node : plan.nodes) {
    if (hold_equal_results(node.ranks) && isPlausibleSum(votes, node.ranks)) continue;
    decision.nccl_is_corrupt = decision.nccl_is_corrupt | node.ranks;
  }
  decision.route_is_corrupt =
      balance != 0 || !hold_equal_results(members - decision.nccl_is_corrupt);
  const auto is_finite = [](const HostBallot& ballot) { return ballot.nonfinite == 0; };
  decision.accepted = !decision.route_is_corrupt && decision.nccl_is_corrupt.empty() &&
                      (!drops_nonfinite || allBallots(votes, members, is_finite));
  return decision;
}

}  // namespace papilio::fault
