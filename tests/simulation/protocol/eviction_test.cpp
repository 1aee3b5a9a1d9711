// Which ranks are evicted, given the replies to a poll.
#include "fault/protocol/eviction.hpp"

#include <gtest/gtest.h>

namespace papilio::fault::protocol {
namespace {

constexpr Seq kRound{4};

// All are in one round, but for what `fill` says of each.
template <class Fill>
Out judgedOf(std::uint32_t size, bool returns, Fill fill) {
  const LiveMembers members(Rank{0}, size);
  const std::vector<std::uint32_t> hosts;
  Poll poll{members, {}, {}, {}, 1s, returns, hosts};
  for (std::uint32_t r = 0; r < size; ++r) {
    Status& status = poll.of[Rank{r}];
    status.in = members.in();
    status.entered = status.stuck = status.about = kRound;
    fill(r, status);
  }
  return judge(poll);
}

// Each rank has waited long for only these ranks. All lack results of reducers, except the `led`
// ones.
Out judged(const std::vector<ContributorSet>& slow, const ContributorSet& led = {}) {
  return judgedOf(static_cast<std::uint32_t>(slow.size()), true, [&](auto r, Status& status) {
    status.slow = status.contributions = slow[r];
    if (!led.contains(Rank{r})) status.results = status.in - only(Rank{r});
  });
}

ContributorSet set(std::initializer_list<std::uint32_t> ranks) {
  ContributorSet out;
  for (const auto rank : ranks) out.insert(Rank{rank});
  return out;
}

// Rank 1 makes the result, and all wait for it. `fill` says how it is with that one.
template <class Fill>
Out judgedWithAMakerThat(Fill fill) {
  return judgedOf(4, true, [&](auto r, Status& status) {
    if (r == 1) return fill(status);
    status.slow = status.results = set({1});
  });
}

TEST(Eviction, WhoWaitsItselfPassesTheBlameOn) {
  const auto lacks_a_contribution = [](Status& status) {
    status.slow = status.contributions = set({2});
  };
  EXPECT_EQ(judgedWithAMakerThat(lacks_a_contribution).ranks, set({2}));
}

// Its link has turned slow towards the end of the round.
TEST(Eviction, ButNotIfWhatItHasMadeIsSlowToArrive) {
  const auto lacks_results = [](Status& status) { status.slow = status.results = set({2}); };
  EXPECT_EQ(judgedWithAMakerThat(lacks_results).ranks, set({1}));
}

// The contribution that it lacked arrived between the other ranks' replies and its own.
TEST(Eviction, AReducerThatIsJustThroughIsNotSlow) {
  const auto through_since = [](Duration waited) {
    return judgedWithAMakerThat([&](Status& status) {
      status.stuck = Seq{};
      status.waited = waited;
    });
  };
  EXPECT_TRUE(through_since(1ms).ranks.empty());
  EXPECT_EQ(through_since(500ms).ranks, set({1})) << "its results are on their way for long";
}

TEST(Eviction, WhoWaitsForTheSpeakerOfItsHostIsNotSlow) {
  EXPECT_TRUE(judged({set({2}), set({2}), {}, set({2})}, set({2})).ranks.empty());
}

// The data of all others comes late to the rank behind a slow link, one after the other.
TEST(Eviction, BehindASlowLinkAllOthersLookSlow) {
  EXPECT_EQ(judged({set({2}), set({0}), set({0}), set({0})}).ranks, set({0}));
}

// A partition has healed just after the smaller side gave its connections up. In a broadcast only
// the root misses them.
TEST(Eviction, WhoHasGivenUpMostOfTheOthersGoesAndNotTheOneThatWaitsForIt) {
  const ContributorSet far = set({4, 5, 6});
  const Out out = judgedOf(7, false, [&](auto r, Status& status) {
    status.waited = 9s;
    if (r == 0) status.contributions = status.quiet = far;
    if (r != 0) status.results = status.quiet = set({0});
    if (far.contains(Rank{r})) status.lost = status.in - far;
  });
  EXPECT_EQ(out.ranks, far);
}

// Rank 0 has long lacked the contribution of rank 1, which has made no progress either.
Out judgedWhenTheThirdHasWaited(Duration waited) {
  return judgedOf(3, false, [&](auto r, Status& status) {
    status.waited = r == 2 ? waited : 9s;
    if (r == 0) status.contributions = status.quiet = set({1});
  });
}

TEST(Eviction, ALinkIsNotBlamedWhileAnybodyMoves) {
  EXPECT_EQ(judgedWhenTheThirdHasWaited(9s).ranks, set({1}));
  EXPECT_TRUE(judgedWhenTheThirdHasWaited(1ms).ranks.empty()) << "it has just woken up";
}

// Rank 2 is the reducer. It entered a moment after the others, and lacks the contribution of rank
// 0.
TEST(Eviction, AReducerDoesNotGoWithTheLateRankThatItWaitsFor) {
  const Out decision = judgedOf(4, true, [](auto r, Status& status) {
    status.waited = 1100ms;
    if (r == 0) status.entered = status.stuck = status.about = Seq{};
    if (r == 2) status.contributions = set({0});
    if (r % 2 == 1) status.slow = status.results = set({2});
  });
  EXPECT_EQ(decision.ranks, set({0}));
}

TEST(Eviction, NobodyIsLateForWhomMostHaveOnlyBegunToWait) {
  const Out decision = judgedOf(4, true, [](auto r, Status& status) {
    status.waited = r < 2 ? 1100ms : 1ms;
    if (r == 0) status.entered = status.stuck = status.about = Seq{};
  });
  EXPECT_TRUE(decision.ranks.empty());
}

TEST(Eviction, NobodyGoesWhoHoldsUpAFewOnly) {
  EXPECT_TRUE(judged({set({2}), {}, {}, {}}).ranks.empty());
  EXPECT_TRUE(judged({set({1}), set({0})}).ranks.empty()) << "of two, neither is the slow one";
}

}  // namespace
}  // namespace papilio::fault::protocol
