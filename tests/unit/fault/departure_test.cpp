// Who leaves: whom it waits for, and for how long.
#include "fault/membership/departure.hpp"

#include <gtest/gtest.h>

namespace papilio::fault {
namespace {

using Step = Departure::Step;
constexpr Time kBegin{10s};

Departure leaving() { return {kBegin, 3, ContributorSet::firstN(2)}; }

TEST(Departure, SaysLeaveWhenAllIsGivenAndWaitsForTheAnswer) {
  Departure departure = leaving();
  EXPECT_EQ(departure.look(kBegin, Rank{0}, {false, kBegin, 0}), Step::wait);
  EXPECT_EQ(departure.look(kBegin, Rank{0}, {true, kBegin, 0}), Step::say_leave);
  EXPECT_EQ(departure.look(kBegin, Rank{0}, {true, kBegin, 0}), Step::wait) << "once";
  EXPECT_TRUE(departure.told(Rank{0}));
  departure.onReleased(Rank{0});
  EXPECT_FALSE(departure.over());
  departure.onReleased(Rank{1});
  EXPECT_TRUE(departure.over());
}

TEST(Departure, WaitsAsLongAsDataMovesAndNotForTheSilent) {
  Departure departure = leaving();
  Time now = kBegin;
  for (std::uint64_t got = 0; got < 100; ++got, now += 900ms) {  // rank 0: over a slow link
    departure.look(now, Rank{0}, {true, now, got});
    departure.look(now, Rank{1}, {true, kBegin, 0});
    EXPECT_TRUE(departure.waitsFor(Rank{0}));
    EXPECT_EQ(departure.waitsFor(Rank{1}), now - kBegin < Departure::kSilence);
  }
  const Time last = now - 900ms;
  departure.look(last + Departure::kStandstill - 1ms, Rank{0}, {true, now + 1h, 99});
  EXPECT_FALSE(departure.over());
  departure.look(last + Departure::kStandstill, Rank{0}, {true, now + 1h, 99});
  EXPECT_TRUE(departure.over()) << "it lives, and nothing comes through";
}

TEST(EarlyLeaves, CountBehindTheDataAndAreNotKeptWithoutLimit) {
  EarlyLeaves leaves;
  EXPECT_TRUE(leaves.add(GroupId{1}, {Rank{1}, true, 5}));
  EXPECT_FALSE(leaves.takeDue(4));
  EXPECT_EQ(leaves.takeDue(5)->first, GroupId{1});
  EXPECT_TRUE(leaves.empty());
  for (std::size_t i = 0; i < EarlyLeaves::kMost; ++i) EXPECT_TRUE(leaves.add(GroupId{1}, {}));
  EXPECT_FALSE(leaves.add(GroupId{1}, {}));
}

}  // namespace
}  // namespace papilio::fault
