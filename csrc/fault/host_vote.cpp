#include "fault/host_vote.hpp"

#include <algorithm>
#include <cmath>
#include <set>

#include "core/hash.hpp"
#include "fault/protocol/relays.hpp"

namespace papilio::fault {

ContributorSet Hosts::with(Rank rank) const {
  ContributorSet out;
  for (std::uint32_t r = 0; r < of.size(); ++r) {
    if (of[r] == of[rank.value]) out.insert(Rank{r});
  }
  return out - absent;
}

std::uint32_t digestOf(const ContributorSet& ranks) {
  std::uint64_t hash = 0;
  for (const std::uint64_t word : ranks.words()) hash = hashCombine(hash, word);
  return static_cast<std::uint32_t>(hash) | 1;
}

ContributorSet votersOf(const Votes& votes) {
  ContributorSet voters;
  for (std::uint32_t rank = 0; rank < votes.size(); ++rank) {
    if (votes[rank].voted != 0) voters.insert(Rank{rank});
  }
  return voters;
}

bool isComplete(const Votes& votes) {
  const ContributorSet voters = votersOf(votes);
  const std::uint32_t live = digestOf(voters);
  return !voters.empty() && std::ranges::all_of(votes, [&](const HostBallot& ballot) {
    return ballot.voted == 0 || (ballot.live == live && ballot.on_device != 0);
  });
}

bool shareAGpu(const Votes& votes, const ContributorSet& local) {
  std::set<std::uint32_t> seen;
  return std::ranges::any_of((local & votersOf(votes)).ranks(), [&](Rank rank) {
    const std::uint32_t gpu = votes[rank.value].gpu;
    return gpu != 0 && !seen.insert(gpu).second;
  });
}

bool canUseNccl(const Votes& votes, const ContributorSet& local) {
  const auto ranks = (local & votersOf(votes)).ranks();
  const auto refuses = [&](Rank rank) { return votes[rank.value].gpu == 0; };
  return ranks.size() > 1 && std::ranges::none_of(ranks, refuses) && !shareAGpu(votes, local);
}

HostPlan planHostSum(const Votes& votes, const ContributorSet& local) {
  HostPlan plan;
  plan.ranks = local & votersOf(votes);
  if (!canUseNccl(votes, local)) return plan;
  const Instance communicator = votes[plan.ranks.ranks().front().value].communicator;
  bool connected = communicator.members == digestOf(plan.ranks);
  bool may_start = true;
  bool usable = true;
  plan.ranks.forEach([&](Rank rank) {
    const HostBallot& ballot = votes[rank.value];
    plan.weight += static_cast<double>(ballot.weight);
    connected = connected && ballot.communicator == communicator;
    may_start = may_start && ballot.may_start_nccl != 0;
    usable = usable && ballot.has_nccl != 0 && ballot.ready != 0;
  });
  if (connected) {
    usable = usable && std::isfinite(plan.weight) && plan.weight > 0;
    plan.step = usable ? HostPlan::Step::sum : HostPlan::Step::keep;
  } else if (may_start) {
    plan.step = HostPlan::Step::start;
  }
  return plan;
}

bool allConfirm(const Votes& votes, const ContributorSet& ranks) {
  return std::ranges::all_of(ranks.ranks(), [&](Rank rank) {
    return rank.value < votes.size() && votes[rank.value].confirms != 0;
  });
}

HostShare sliceOfHostSum(const HostPlan& plan, Rank me, const Layout& layout, const Hosts& hosts) {
  const protocol::Relays relays(hosts.of, hosts.absent);
  const auto holders = plan.ranks.ranks();
  HostShare out{{}, {}, plan.ranks};
  std::size_t turn = 0;
  for (Rank owner{0}; owner.value < hosts.of.size(); ++owner.value) {
    const auto [first, count] = layout.shardChunks(owner);
    if (count == 0) continue;
    Rank holder = relays.between(me, owner);
    if (!plan.ranks.contains(holder)) holder = holders[turn++ % holders.size()];
    if (holder != me) continue;
    out.ranges.push_back({layout.range(ChunkIndex{first}).start,
                          layout.range(ChunkIndex{first + count - 1}).stop, Source::reduced,
                          plan.ranks, plan.weight});
  }
  return out;
}

bool containsHostSum(const Report& report, const HostPlan& plan) {
  std::uint64_t covered = 0;
  for (const ReportChunk& chunk : report.chunks) {
    if ((plan.ranks - chunk.contributors).empty()) covered += chunk.stop - chunk.start;
  }
  return covered == report.shape.numel;
}

void RestartBackoff::onFailure(Time now) {
  constexpr Duration kLongest = 300s;
  const bool repeated = failed_ && now < last_ + pause_ + kLongest;
  pause_ = repeated ? std::clamp<Duration>(2 * pause_, 1s, kLongest) : Duration{};
  failed_ = true;
  last_ = now;
}

}  // namespace papilio::fault
