#include "fault/attempt_vote.hpp"

#include <gtest/gtest.h>

#include <cmath>
#include <limits>

namespace papilio::fault {
namespace {

using Network = AttemptPlan::Network;
using RankLists = std::vector<std::vector<std::uint32_t>>;

constexpr std::uint8_t kTcp = bitOf(GpuRoute::tcp);
constexpr std::uint8_t kTcpAndRdma = kTcp | bitOf(GpuRoute::rdma);

ContributorSet setOf(std::initializer_list<std::uint32_t> ranks) {
  ContributorSet set;
  for (const std::uint32_t rank : ranks) set.insert(Rank{rank});
  return set;
}

// Every rank has started NCCL and the connections, and has one call ready. Unless a test says
// otherwise, ranks 0 to 2 share a host, ranks 3 and 4 another, and rank 5 is alone.
struct AttemptVote : testing::Test {
  AttemptVote() { place({0, 0, 0, 1, 1, 2}); }

  void place(const std::vector<std::uint32_t>& hosts) {
    rules = {.hosts = {hosts}, .kernels = true};
    votes.clear();
    for (std::uint32_t rank = 0; rank < hosts.size(); ++rank) {
      votes.push_back({.voted = 1,
                       .on_device = 1,
                       .ready = 1,
                       .may_start_nccl = 1,
                       .has_nccl = 1,
                       .offers = kTcp,
                       .confirms = 1,
                       .route_times = {10, 0, 0},
                       .weight = 1,
                       .gpu = 100 + rank,
                       .communicator = {7, digestOf(rules.hosts.with(Rank{rank}))},
                       .calls = {11, 12, 13, 14, 15, 16, 17, 18},
                       .result = 99});
    }
    connect();
    regardOnlyVotersAsLive();
  }

  void regardOnlyVotersAsLive() {
    for (HostBallot& ballot : votes) ballot.live = digestOf(votersOf(votes));
  }

  void connect() {
    const Nodes nodes = nodesOf(votes, rules);
    const Instance network = nodes.size() > 1 ? Instance{8, digestOf(nodes)} : Instance{};
    for (HostBallot& ballot : votes) ballot.network = network;
  }

  RankLists nodes() const {
    RankLists lists;
    for (const Node& node : nodesOf(votes, rules)) {
      lists.emplace_back();
      node.ranks.forEach([&](Rank rank) { lists.back().push_back(rank.value); });
    }
    return lists;
  }

  AttemptPlan plan() const { return planAttempt(votes, rules); }

  GpuRules rules;
  Votes votes;
};

TEST_F(AttemptVote, EachHostIsANodeWithTheWeightOfItsRanks) {
  EXPECT_EQ(nodes(), (RankLists{{0, 1, 2}, {3, 4}, {5}}));
  votes[4].weight = 2.5F;
  EXPECT_EQ(plan().nodes[1].weight, 3.5);
  EXPECT_EQ(plan().weight(), 7.5);
  EXPECT_EQ(plan().members(), ContributorSet::firstN(6));
  place({5, 2, 5, 2});
  EXPECT_EQ(nodes(), (RankLists{{0, 2}, {1, 3}}));
}

TEST_F(AttemptVote, RanksThatHaveNotVotedBelongToNoNode) {
  votes[0] = {};
  votes[4] = {};
  EXPECT_EQ(nodes(), (RankLists{{1, 2}, {3}, {5}}));
  EXPECT_EQ(worthOf(votes, rules), Worth::unknown);
  regardOnlyVotersAsLive();
  EXPECT_EQ(worthOf(votes, rules), Worth::yes);
}

TEST_F(AttemptVote, AHostWithoutNcclIsSplitWhileAnotherHasIt) {
  for (const std::uint32_t gpu : {0U, votes[0].gpu}) {
    votes[1].gpu = gpu;
    EXPECT_EQ(nodes(), (RankLists{{0}, {1}, {2}, {3, 4}, {5}}));
  }
}

TEST_F(AttemptVote, WithoutAnyNcclHostsAreSplitOnlyInAFlatGroup) {
  for (HostBallot& ballot : votes) ballot.gpu = 0;
  EXPECT_EQ(nodes(), RankLists{});
  EXPECT_EQ(worthOf(votes, rules), Worth::no);
  EXPECT_EQ(plan().calls, 0U);
  EXPECT_EQ(plan().network, Network::close);
  rules.flat = true;
  EXPECT_EQ(nodes(), (RankLists{{0}, {1}, {2}, {3}, {4}, {5}}));
  connect();
  EXPECT_EQ(plan().calls, 1U);
}

TEST_F(AttemptVote, HostsOfOneRankNeedTheKernelsAndAPeer) {
  place({0, 1});
  for (HostBallot& ballot : votes) ballot.has_nccl = 0;
  EXPECT_EQ(nodes(), (RankLists{{0}, {1}}));
  EXPECT_EQ(plan().calls, 1U);
  rules.kernels = false;
  EXPECT_EQ(worthOf(votes, rules), Worth::no);
  rules.kernels = true;
  votes[1] = {};
  regardOnlyVotersAsLive();
  EXPECT_EQ(worthOf(votes, rules), Worth::no);
}

TEST_F(AttemptVote, WithoutKernelsOnlyASingleHostMakesAnAttempt) {
  rules.kernels = false;
  EXPECT_EQ(worthOf(votes, rules), Worth::yes);
  EXPECT_EQ(plan().calls, 0U);
  EXPECT_EQ(plan().network, Network::close);
  place({0, 0});
  rules.kernels = false;
  EXPECT_EQ(plan().calls, 1U);
}

TEST_F(AttemptVote, OneCpuTensorMakesTheVoteUseless) {
  votes[5].on_device = 0;
  EXPECT_EQ(worthOf(votes, rules), Worth::cpu_tensor);
}

TEST_F(AttemptVote, TheDigestOfTheNodesCoversTheirRanksButNotTheirWeights) {
  const std::uint32_t digest = digestOf(Nodes{{setOf({0, 1}), 2}, {setOf({2}), 1}});
  EXPECT_EQ(digestOf(Nodes{{setOf({0, 1}), 5}, {setOf({2}), 3}}), digest);
  EXPECT_NE(digestOf(Nodes{{setOf({0}), 2}, {setOf({1, 2}), 1}}), digest);
}

TEST_F(AttemptVote, AllRanksReconnectUnlessAllHaveTheSameConnections) {
  EXPECT_EQ(plan().network, Network::keep);
  const Instance common = votes[0].network;
  for (const std::uint32_t rank : {0, 4}) {
    for (const Instance other : {Instance{}, Instance{common.vote + 1, common.members}}) {
      votes[rank].network = other;
      EXPECT_EQ(plan().network, Network::connect);
      EXPECT_EQ(plan().calls, 0U);
    }
    votes[rank].network = common;
  }
  votes[5] = {};
  EXPECT_EQ(plan().network, Network::connect);
}

TEST_F(AttemptVote, OnlyRoutesThatAllOfferAreTested) {
  for (HostBallot& ballot : votes) {
    ballot.network = {};
    ballot.offers = kTcpAndRdma | bitOf(GpuRoute::direct);
  }
  votes[3].offers = kTcpAndRdma;
  EXPECT_EQ(plan().offers, kTcpAndRdma);
  votes[5].offers = 0;
  EXPECT_EQ(plan().network, Network::close);
}

TEST_F(AttemptVote, ExistingConnectionsNeedNoOffers) {
  votes[2].offers = 0;
  EXPECT_EQ(plan().network, Network::keep);
  EXPECT_EQ(plan().calls, 1U);
}

// A rank that still has connections has prepared its buffers for several nodes.
TEST_F(AttemptVote, TheLastHostClosesItsConnectionsBeforeItSums) {
  for (const std::uint32_t rank : {3, 4, 5}) votes[rank] = {};
  EXPECT_EQ(plan().network, Network::close);
  EXPECT_EQ(plan().calls, 0U);
  connect();
  EXPECT_EQ(plan().calls, 1U);
}

TEST_F(AttemptVote, TheRouteWhoseSlowestRankIsFastestWins) {
  for (HostBallot& ballot : votes) ballot.route_times = {30, 20, 10};
  EXPECT_EQ(plan().route, GpuRoute::direct);
  votes[4].route_times = {30, 20, 31};
  EXPECT_EQ(plan().route, GpuRoute::rdma);
  votes[1].route_times = {30, 0, 0};
  EXPECT_EQ(plan().route, GpuRoute::tcp);
  votes[1].route_times = {std::numeric_limits<std::uint16_t>::max(), 0, 0};
  EXPECT_EQ(plan().calls, 1U);
  votes[2].route_times = {0, 20, 10};
  EXPECT_EQ(plan().calls, 0U);
  EXPECT_EQ(plan().network, Network::keep);
}

TEST_F(AttemptVote, ARouteWithMoreCopiesMustWinClearly) {
  for (HostBallot& ballot : votes) ballot.route_times = {10, 20, 29};
  EXPECT_EQ(plan().route, GpuRoute::direct);
  for (HostBallot& ballot : votes) ballot.route_times = {10, 19, 29};
  EXPECT_EQ(plan().route, GpuRoute::rdma);
  for (HostBallot& ballot : votes) ballot.route_times = {9, 19, 29};
  EXPECT_EQ(plan().route, GpuRoute::tcp);
}

TEST(Batches, EndAfterFourCallsOrBeforeTooManyElements) {
  using Sizes = std::vector<std::size_t>;
  constexpr std::uint64_t kHalf = kMostBatchElements / 2;
  const std::vector<std::uint64_t> numels{1, 1, 1, 1, kHalf, kHalf, 1, 4 * kHalf, 1, 1};
  EXPECT_EQ(divideIntoBatches(numels, 9), (Sizes{4, 2, 1, 1, 2}));
  EXPECT_EQ(divideIntoBatches(numels, 2), (Sizes{4, 2}));
  EXPECT_EQ(divideIntoBatches(std::span(numels).first(5), 2), (Sizes{4, 1}));
}

TEST_F(AttemptVote, ABatchHasTheCallsThatAllHaveReadyWithEqualShapes) {
  for (HostBallot& ballot : votes) ballot.ready = 255;
  EXPECT_EQ(plan().calls, kMaxOpenCalls);
  votes[5].ready = 3;
  EXPECT_EQ(plan().calls, 3U);
  votes[3].calls[1] = 77;
  EXPECT_EQ(plan().calls, 1U);
  votes[0].calls[0] = 77;
  EXPECT_EQ(plan().calls, 0U);
}

TEST_F(AttemptVote, EveryNodeMustBeReady) {
  const Votes ready = votes;
  const auto expectNoAttempt = [&](const char* reason) {
    EXPECT_EQ(plan().calls, 0U) << reason;
    EXPECT_EQ(plan().network, Network::keep) << reason;
    votes = ready;
  };
  votes[5].ready = 0;
  expectNoAttempt("a single rank has no call");
  votes[4].has_nccl = 0;
  expectNoAttempt("NCCL is still starting");
  votes[4].communicator.vote += 1;
  expectNoAttempt("the communicators differ");
  for (const float weight : {0.0F, -1.0F, HUGE_VALF, std::nanf("")}) {
    votes[5].weight = weight;
    expectNoAttempt("a single rank has no usable weight");
    votes[3].weight = weight;
    votes[4].weight = weight;
    expectNoAttempt("a host has no usable weight");
  }
  votes[3].weight = 0;
  EXPECT_EQ(plan().calls, 1U);
}

struct AttemptDecisions : AttemptVote {
  void expectAcceptance(bool drops_nonfinite = false) const {
    EXPECT_TRUE(judgeAttempt(votes, opened, drops_nonfinite).accepted);
  }

  void expectRejection(bool blames_route, const ContributorSet& blamed_for_nccl,
                       bool drops_nonfinite = false) const {
    const AttemptDecision decision = judgeAttempt(votes, opened, drops_nonfinite);
    EXPECT_FALSE(decision.accepted);
    EXPECT_EQ(decision.route_is_corrupt, blames_route);
    EXPECT_EQ(decision.nccl_is_corrupt, blamed_for_nccl);
  }

  AttemptPlan opened = plan();
};

TEST_F(AttemptDecisions, AMemberThatIsMissingOrHasFailedBlamesNothing) {
  expectAcceptance();
  votes[4].confirms = 0;
  votes[4].balance = 5;
  votes[4].result = 0;
  expectRejection(false, {});
  votes[4] = {};
  expectRejection(false, {});
  votes.clear();
  expectRejection(false, {});
}

TEST_F(AttemptDecisions, ThereIsNothingToAcceptWithoutAnAttempt) {
  opened.calls = 0;
  expectRejection(false, {});
}

TEST_F(AttemptDecisions, ARankOutsideThePlanHasNoSay) {
  votes.push_back({.voted = 1, .nonfinite = 1, .balance = 1});
  expectAcceptance(true);
}

TEST_F(AttemptDecisions, TheBalancesMustAddUpToZero) {
  votes[0].balance = 5;
  votes[5].balance = std::uint64_t{0} - 5;
  expectAcceptance();
  votes[3].balance = 1;
  expectRejection(true, {});
}

TEST_F(AttemptDecisions, DifferentResultsBlameNcclWithinANodeAndTheRouteBetweenNodes) {
  votes[3].result = 1;
  expectRejection(false, setOf({3, 4}));
  votes[4].result = 1;
  expectRejection(true, {});
  votes[0].result = 2;
  expectRejection(true, setOf({0, 1, 2}));
}

TEST_F(AttemptDecisions, EveryNodeCanBeBlamedAtOnce) {
  place({0, 0, 1, 1});
  opened = plan();
  votes[0].result = 1;
  votes[3].result = 2;
  expectRejection(false, ContributorSet::firstN(4));
}

TEST_F(AttemptDecisions, ASumMayDriftByItsRoundingErrorsButNoMore) {
  constexpr double kRounding = 0x1p-24;
  for (const std::uint32_t rank : {0, 1, 2}) votes[rank].magnitude = 1000;
  votes[0].drift = 400;
  votes[1].drift = -400;
  votes[2].drift = -2 * kRounding * 3000;
  expectAcceptance();
  for (const double drift : {7 * kRounding * 3000, -1.0, HUGE_VAL, std::nan("")}) {
    votes[2].drift = drift;
    expectRejection(false, setOf({0, 1, 2}));
  }
}

TEST_F(AttemptDecisions, TheDriftsOfTwoNodesDoNotCancel) {
  votes[0].drift = 1;
  votes[3].drift = -1;
  expectRejection(false, ContributorSet::firstN(5));
}

TEST_F(AttemptDecisions, ASumOfNonfiniteOrHugeTermsCannotBeChecked) {
  votes[0].drift = std::nan("");
  for (const double magnitude : {std::nan(""), HUGE_VAL, 4e38}) {
    votes[1].magnitude = magnitude;
    expectAcceptance();
  }
}

TEST_F(AttemptDecisions, NonfiniteResultsAreRejectedOnlyIfTheGroupDropsThem) {
  expectAcceptance(true);
  votes[2].nonfinite = 1;
  expectAcceptance(false);
  expectRejection(false, {}, true);
}

}  // namespace
}  // namespace papilio::fault
