#include "fault/host_vote.hpp"

#include <algorithm>
#include <cmath>
#include <set>

#include "fault/roster/relays.hpp"

namespace papilio::fault {

namespace {

bool haveOwnGpus(std::span<const HostBallot> ballots, const ContributorSet& local) {
  const auto refuses = [&](const HostBallot& one) { return local.contains(one.rank) && !one.gpu; };
  return std::ranges::none_of(ballots, refuses) && !shareAGpu(ballots, local);
}

}  // namespace

ContributorSet Hosts::with(Rank rank) const {
  ContributorSet out;
  for (std::uint32_t r = 0; r < of.size(); ++r) {
    if (of[r] == of[rank.value]) out.insert(Rank{r});
  }
  return out - absent;
}

bool shareAGpu(std::span<const HostBallot> ballots, const ContributorSet& local) {
  std::set<std::uint64_t> seen;
  return std::ranges::any_of(ballots, [&](const HostBallot& one) {
    return local.contains(one.rank) && one.gpu != 0 && !seen.insert(one.gpu).second;
  });
}

bool isWorthVoting(std::span<const HostBallot> ballots, const Hosts& hosts) {
  return std::ranges::all_of(ballots, &HostBallot::on_device) &&
         std::ranges::any_of(ballots, [&](const HostBallot& one) {
           const ContributorSet local = hosts.with(one.rank);
           return local.count() > 1 && haveOwnGpus(ballots, local);
         });
}

void VoteSchedule::onVote(bool worth) {
  constexpr std::uint32_t kMostSkips = 255;
  skips_ = worth ? 0 : next_;
  next_ = worth ? 0 : std::min(2 * next_ + 1, kMostSkips);
}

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
  if (plan.ranks.count() < 2 || !haveOwnGpus(ballots, local)) return plan;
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

HostShare sliceOfHostSum(const HostPlan& plan, Rank me, const Layout& layout, const Hosts& hosts) {
  const roster::Relays relays(hosts.of, hosts.absent);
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
