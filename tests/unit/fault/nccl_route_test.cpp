#include "fault/nccl_route.hpp"

#include <gtest/gtest.h>

namespace papilio::fault {
namespace {

// Two hosts with one rank each.
struct NcclRoutes : testing::Test {
  // Returns whether NCCL spans the hosts in this vote. Whatever the vote uses has started.
  bool vote(GpuRoute route = GpuRoute::tcp) {
    Votes votes(2, {.voted = 1});
    for (std::size_t rank = 0; rank < 2; ++rank) trials[rank].describe(votes[rank], facts[rank]);
    AttemptPlan plan{.nodes = {{only(Rank{0})}, {only(Rank{1})}}, .route = route, .calls = 1};
    if (spansHosts(votes)) plan.nodes = {{ContributorSet::firstN(2)}};
    EXPECT_EQ(rulesOf(votes, {{{0, 1}}}).hosts.with(Rank{0}), plan.nodes.front().ranks);
    for (NcclRouteTrial& trial : trials) trial.onVote(votes, plan);
    return spansHosts(votes);
  }

  static constexpr NcclRouteTrial::Facts kFastFabric{
      .is_possible = true, .has_card = true, .nccl_time = 40, .tcp_time = 100};
  std::array<NcclRouteTrial, 2> trials;
  std::array<NcclRouteTrial::Facts, 2> facts{kFastFabric, kFastFabric};
};

TEST_F(NcclRoutes, ItIsTriedAfterTcpAndStaysIfItIsTwiceAsFast) {
  EXPECT_FALSE(vote());
  for (int turn = 0; turn < 3; ++turn) EXPECT_TRUE(vote());
}

TEST_F(NcclRoutes, TheSlowestRankDecidesAndThereIsOneTrial) {
  facts[1].nccl_time = 50;
  EXPECT_FALSE(vote());
  EXPECT_TRUE(vote());
  for (int turn = 0; turn < 3; ++turn) EXPECT_FALSE(vote());
}

TEST_F(NcclRoutes, ItIsNotTriedBesideRdmaOrWithoutACardOnEveryHost) {
  for (int turn = 0; turn < 3; ++turn) EXPECT_FALSE(vote(GpuRoute::rdma));
  facts[0].has_card = false;
  for (int turn = 0; turn < 3; ++turn) EXPECT_FALSE(vote());
}

TEST_F(NcclRoutes, ANewcomerFollowsTheChoice) {
  vote();
  vote();
  trials[1] = {};
  facts[1].tcp_time = 0;
  EXPECT_FALSE(vote());
  EXPECT_TRUE(vote());
}

TEST_F(NcclRoutes, ANeedRequiresNoTrialButEndsIfNcclCannotStart) {
  facts.fill({.is_possible = true, .is_needed = true});
  EXPECT_TRUE(vote());
  facts[0].is_possible = false;
  EXPECT_FALSE(vote());
}

}  // namespace
}  // namespace papilio::fault
