#include "fault/host_vote.hpp"

#include <gtest/gtest.h>

#include <vector>

namespace papilio::fault {
namespace {

using Step = HostPlan::Step;

// Ranks 0 to 2 share a host and a communicator. Rank 3 is elsewhere and has none.
struct HostVote : testing::Test {
  HostVote() {
    for (std::uint32_t rank = 0; rank < 4; ++rank) {
      votes.push_back({.voted = 1,
                       .on_device = 1,
                       .ready = 1,
                       .may_start_nccl = 1,
                       .has_nccl = 1,
                       .confirms = 1,
                       .weight = 1,
                       .live = digestOf(ContributorSet::firstN(4)),
                       .gpu = 100 + rank,
                       .communicator = {7, digestOf(local)}});
    }
    votes[3].communicator = {};
  }
  HostPlan plan() const { return planHostSum(votes, local); }

  const ContributorSet local = ContributorSet::firstN(3);
  Votes votes;
};

TEST_F(HostVote, ASumNeedsEveryLocalRankTwice) {
  EXPECT_EQ(plan().step, Step::sum);
  EXPECT_TRUE(allConfirm(votes, local));
  votes[0].ready = 0;
  votes[0].confirms = 0;
  EXPECT_EQ(plan().step, Step::keep);
  EXPECT_FALSE(allConfirm(votes, local));
  votes[0] = {};
  EXPECT_EQ(plan().step, Step::start);
  EXPECT_FALSE(allConfirm(votes, local));
  EXPECT_FALSE(allConfirm({}, local));
}

TEST_F(HostVote, AVoteIsCompleteWhenAllRegardTheMissingRankAsGone) {
  EXPECT_TRUE(isComplete(votes));
  votes[3] = {};
  for (const Rank rank : local.ranks()) {
    EXPECT_FALSE(isComplete(votes));
    votes[rank.value].live = digestOf(local);
  }
  EXPECT_TRUE(isComplete(votes));
  votes[1].on_device = 0;
  EXPECT_FALSE(isComplete(votes));
  EXPECT_FALSE(isComplete({}));
}

TEST_F(HostVote, AllRanksRestartTogether) {
  votes[1].communicator = {};
  EXPECT_EQ(plan().step, Step::start);
  votes[1].may_start_nccl = 0;
  EXPECT_EQ(plan().step, Step::close);
}

TEST_F(HostVote, RanksThatShareAGpuOrRefuseNcclStage) {
  votes[3].gpu = votes[0].gpu;
  EXPECT_FALSE(shareAGpu(votes, local));
  EXPECT_TRUE(canUseNccl(votes, local));
  for (const std::uint32_t gpu : {votes[0].gpu, 0U}) {
    votes[1].gpu = gpu;
    EXPECT_EQ(shareAGpu(votes, local), gpu != 0);
    EXPECT_EQ(plan().step, Step::close);
    EXPECT_FALSE(canUseNccl(votes, local));
  }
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
