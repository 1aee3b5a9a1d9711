#include "fault/host_vote.hpp"

#include <gtest/gtest.h>

#include <vector>

namespace papilio::fault {
namespace {

using Step = HostPlan::Step;

// Ranks 0 to 2 share a host and a communicator. Rank 3 is elsewhere and has none.
struct HostVote : testing::Test {
  HostVote() {
    for (const Rank rank : local.ranks()) ballots.push_back({rank, 1, 7, local, {}, 1, 1});
    ballots.push_back({.rank = Rank{3}});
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
