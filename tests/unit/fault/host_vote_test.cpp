#include "fault/host_vote.hpp"

#include <gtest/gtest.h>

#include <vector>

namespace papilio::fault {
namespace {

using Step = HostPlan::Step;

// Ranks 0 to 2 share a host and a communicator. Rank 3 is elsewhere and has none.
struct HostVote : testing::Test {
  HostVote() {
    for (const Rank rank : local.ranks()) {
      ballots.push_back({rank, 1, 7, local, {}, 1, 1, 100 + rank.value, 1});
    }
    ballots.push_back({.rank = Rank{3}, .on_device = 1});
  }
  HostPlan plan() const { return planHostSum(ballots, local); }

  const ContributorSet local = ContributorSet::firstN(3);
  std::vector<HostBallot> ballots;
};

TEST_F(HostVote, ASumNeedsEveryLocalRankTwice) {
  const HostPlan agreed = plan();
  EXPECT_TRUE(confirmsHostSum(ballots, agreed));
  ballots[0].yes = 0;
  EXPECT_EQ(plan().step, Step::keep);
  EXPECT_FALSE(confirmsHostSum(ballots, agreed));
  ballots.erase(ballots.begin());
  EXPECT_EQ(plan().step, Step::start);
  EXPECT_FALSE(confirmsHostSum(ballots, agreed));
}

TEST_F(HostVote, ABanFromAnotherHostPreventsTheSum) {
  ballots[0].banned.insert(Rank{3});
  EXPECT_EQ(plan().step, Step::sum);
  ballots[3].banned.insert(Rank{1});
  EXPECT_EQ(plan().step, Step::keep);
}

TEST_F(HostVote, AllRanksRestartTogether) {
  ballots[1].communicator = 0;
  EXPECT_EQ(plan().step, Step::start);
  ballots[1].may_start = 0;
  EXPECT_EQ(plan().step, Step::close);
}

TEST_F(HostVote, RanksThatShareAGpuOrRefuseNcclStage) {
  const Hosts hosts{{0, 0, 0, 1}};
  EXPECT_TRUE(isWorthVoting(ballots, hosts));
  ballots[3].gpu = ballots[0].gpu;
  EXPECT_FALSE(shareAGpu(ballots, local));
  for (const std::uint64_t gpu : {ballots[0].gpu, std::uint64_t{0}}) {
    ballots[1].gpu = gpu;
    EXPECT_EQ(shareAGpu(ballots, local), gpu != 0);
    EXPECT_EQ(plan().step, Step::close);
    EXPECT_FALSE(isWorthVoting(ballots, hosts));
  }
}

TEST_F(HostVote, ACpuTensorOnAnyHostEndsTheVoting) {
  ballots[3].on_device = 0;
  EXPECT_FALSE(isWorthVoting(ballots, {{0, 0, 0, 1}}));
}

TEST_F(HostVote, TheSlicesOfAHostCoverEveryElementOnce) {
  const Hosts hosts{{0, 0, 0, 1, 1, 2}};
  for (const std::uint64_t numel : {1, 5, 1000, 3'000'001}) {
    Report report;
    report.shape.numel = numel;
    const Layout layout = Layout::of(report.shape, 6, {}, {}, false);
    std::vector<int> covered(numel);
    for (const Rank rank : local.ranks()) {
      for (const ReportChunk& range : sliceOfHostSum(plan(), rank, layout, hosts).ranges) {
        for (auto i = range.start; i < range.stop; ++i) ++covered[i];
        report.chunks.push_back(range);
      }
    }
    EXPECT_EQ(covered, std::vector<int>(numel, 1));
    EXPECT_TRUE(containsHostSum(report, plan()));
    report.chunks.front().contributors.erase(Rank{1});
    EXPECT_FALSE(containsHostSum(report, plan()));
  }
}

TEST(VoteSchedule, UselessVotesBecomeRareAndAUsefulOneResetsThat) {
  VoteSchedule schedule;
  const auto skipsAfter = [&](bool worth) {
    schedule.onVote(worth);
    int skips = 0;
    for (; !schedule.due(); ++skips) schedule.skip();
    return skips;
  };
  for (const int skips : {0, 1, 3, 7, 15, 31, 63, 127, 255, 255})
    EXPECT_EQ(skipsAfter(false), skips);
  EXPECT_EQ(skipsAfter(true), 0);
  EXPECT_EQ(skipsAfter(false), 0);
}

TEST(RestartBackoff, GrowsToALimitAndIsForgotten) {
  RestartBackoff backoff;
  Time now{};
  for (const int seconds : {0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300}) {
    backoff.onFailure(now);
    now += seconds * 1s;
    EXPECT_FALSE(backoff.allows(now - 1ms));
    EXPECT_TRUE(backoff.allows(now));
  }
  backoff.onFailure(now + 300s);
  EXPECT_TRUE(backoff.allows(now + 300s));
}

}  // namespace
}  // namespace papilio::fault
