// Who has to go, from what all have answered.
#include "fault/roster/verdict.hpp"

#include <gtest/gtest.h>

namespace papilio::fault::roster {
namespace {

constexpr Seq kRound{4};

// All are in one round, and each has waited long for these alone.
Out judged(const std::vector<ContributorSet>& slow) {
  const auto size = static_cast<std::uint32_t>(slow.size());
  const Roster roster(Rank{0}, size);
  const std::vector<std::uint32_t> hosts;
  Answers answers{roster, {}, {}, {}, 1s, true, hosts};
  for (std::uint32_t r = 0; r < size; ++r) {
    Status status;
    status.in = roster.in();
    status.entered = status.stuck = status.about = kRound;
    status.slow = status.words = slow[r];
    answers.of.emplace(Rank{r}, status);
  }
  return judge(answers);
}

ContributorSet set(std::initializer_list<std::uint32_t> ranks) {
  ContributorSet out;
  for (const auto rank : ranks) out.insert(Rank{rank});
  return out;
}

TEST(Verdict, WhoWaitsItselfPassesTheBlameOn) {
  EXPECT_EQ(judged({set({1}), set({2}), {}, set({1})}).ranks, set({2}));
}

// The data of all others comes late to the rank behind a slow link, one after the other.
TEST(Verdict, BehindASlowLinkAllOthersLookSlow) {
  EXPECT_EQ(judged({set({2}), set({0}), set({0}), set({0})}).ranks, set({0}));
}

// Rank 0 has lacked the word of rank 1 for long, and that one has not moved either.
Out judgedWhenTheThirdHasWaited(Duration waited) {
  const Roster roster(Rank{0}, 3);
  const std::vector<std::uint32_t> hosts;
  Answers answers{roster, {}, {}, {}, 1s, false, hosts};
  for (std::uint32_t r = 0; r < 3; ++r) {
    Status& status = answers.of[Rank{r}];
    status.in = roster.in();
    status.entered = status.stuck = status.about = kRound;
    status.waited = r == 2 ? waited : 9s;
    if (r == 0) status.words = status.quiet = set({1});
  }
  return judge(answers);
}

TEST(Verdict, ALinkIsNotBlamedWhileAnybodyMoves) {
  EXPECT_EQ(judgedWhenTheThirdHasWaited(9s).ranks, set({1}));
  EXPECT_TRUE(judgedWhenTheThirdHasWaited(1ms).ranks.empty()) << "it has just woken up";
}

// Rank 2 makes the result. It came a moment after the others, and lacks the word of rank 0.
TEST(Verdict, AMakerDoesNotGoWithTheLateRankThatItWaitsFor) {
  const Roster roster(Rank{0}, 4);
  const std::vector<std::uint32_t> hosts;
  Answers answers{roster, {}, {}, {}, 1s, true, hosts};
  for (std::uint32_t r = 0; r < 4; ++r) {
    Status& status = answers.of[Rank{r}];
    status.in = roster.in();
    status.waited = 1100ms;
    if (r != 0) status.entered = status.stuck = status.about = kRound;
    if (r == 2) status.words = set({0});
    if (r % 2 == 1) status.slow = status.results = set({2});
  }
  EXPECT_EQ(judge(answers).ranks, set({0}));
}

TEST(Verdict, NobodyGoesWhoHoldsUpAFewOnly) {
  EXPECT_TRUE(judged({set({2}), {}, {}, {}}).ranks.empty());
  EXPECT_TRUE(judged({set({1}), set({0})}).ranks.empty()) << "of two, neither is the slow one";
}

}  // namespace
}  // namespace papilio::fault::roster
