// How a rank behaves that may have been evicted.
#include "fault/protocol/machine.hpp"

#include <gtest/gtest.h>

#include <algorithm>

#include "core/layout.hpp"

namespace papilio::fault::protocol {
namespace {

RoundShape small() {
  RoundShape out;
  out.numel = 10;
  return out;
}

// The rank `after` the one that reduces a small tensor in round 1, of three.
Machine entered(std::uint32_t after) {
  Settings settings;
  settings.ground.size = 3;
  const Rank coordinator = Layout::of(small(), 3, Seq{1}, {}, false).owner(ChunkIndex{0});
  settings.me = Rank{(coordinator.value + after) % 3};
  Machine out(settings);
  out.begin(Time{1s}, {});
  out.enter(Time{1s}, Seq{1}, small());
  return out;
}

std::ptrdiff_t reductions(Machine& machine) {
  const Effects effects = machine.takeEffects();
  return std::ranges::count_if(
      effects, [](const Effect& effect) { return std::holds_alternative<effect::Reduce>(effect); });
}

// It may have ended without its result: then its memory is the caller's again.
TEST(Machine, AnEvictedRankTakesNoResult) {
  Machine machine = entered(1);
  const Rank coordinator{(machine.liveMembers().me().value + 2) % 3};
  const Result result{
      Seq{1}, ChunkIndex{0}, {coordinator, ContributorSet::firstN(3), 3, {}}, Seq{1}};
  EXPECT_TRUE(machine.wants(coordinator, result));
  machine.control(Time{2s}, coordinator,
                  Out{only(machine.liveMembers().me()), Reason::slow, {}, {}});
  EXPECT_TRUE(machine.out());
  EXPECT_FALSE(machine.wants(coordinator, result));
}

// DDP may report a later bucket's error instead of the first one, so each needs the remedy.
TEST(Machine, EveryMismatchErrorOfAReturnedRankNamesTheRemedy) {
  Settings settings;
  settings.ground.size = 3;
  settings.returned = only(settings.me);
  Machine machine(settings);
  machine.begin(Time{1s}, {});
  machine.control(Time{2s}, Rank{1}, Out{only(settings.me), Reason::schema, small(), {}});
  const RoundShape shape = small();
  EXPECT_NE(machine.whyOut(&shape).text.find("job.steps()"), std::string::npos);
  EXPECT_NE(machine.whyOut(nullptr).text.find("job.steps()"), std::string::npos);
}

// The others may have gone on without a process that stood still, and the message is yet to be
// read.
TEST(Machine, WhoWasAwayMakesNothingBeforeItWouldHaveHeard) {
  Machine machine = entered(0);
  const auto everybodySpeaks = [&] {
    for (std::uint32_t r = 0; r < 3; ++r) {
      if (Rank{r} == machine.liveMembers().me()) continue;
      machine.hear(Time{9s}, Rank{r},
                   {Seq{1}, ChunkIndex{0}, small(), true, only(Rank{r}), {}, Seq{1}});
    }
  };
  machine.onPaused(Time{9s}, 8s);
  everybodySpeaks();
  EXPECT_EQ(reductions(machine), 0);
  machine.tick(Time{9s} + 1s);
  EXPECT_EQ(reductions(machine), 1) << "nobody said anything";
}

// Twice nobody answers for long enough to be silent, and in between all do.
TEST(Machine, WhoIsAloneAgainCountsAnew) {
  Settings settings;
  settings.ground.size = 3;
  settings.patience = 1s;
  settings.returns = true;
  Machine machine(settings);
  Time now{1s};
  machine.begin(now, {});
  machine.enter(now, Seq{1}, small());
  Status waits;
  waits.in = waits.hears = ContributorSet::firstN(3);
  waits.entered = waits.stuck = waits.about = Seq{1};
  waits.shape = small();
  const auto pass = [&](Duration time, bool answered) {
    for (const Time end = now + time; now < end; now += 10ms) {
      machine.tick(now);
      for (std::uint32_t r = 1; answered && r < 3; ++r) machine.control(now, Rank{r}, waits);
    }
  };
  pass(2s, false);
  pass(500ms, true);
  pass(3s, false);
  EXPECT_FALSE(machine.out());
  pass(2s, false);
  EXPECT_TRUE(machine.out());
}

// The reducer may have waited for the evicted rank.
TEST(Machine, WhoIsWaitedForIsNotSlowBeforeAPatienceHasPassedSinceALoss) {
  Settings settings;
  settings.ground.size = 5;
  settings.me = Rank{2};
  settings.patience = 1s;
  settings.returns = true;
  const Rank coordinator = Layout::of(small(), 5, Seq{1}, {}, false).owner(ChunkIndex{0});
  Machine machine(settings);
  Time now{1s};
  machine.begin(now, {});
  machine.enter(now, Seq{1}, small());
  const auto slowAfter = [&](Duration time) {
    for (const Time end = now + time; now < end; now += 10ms) {
      machine.tick(now);
      machine.control(now, Rank{0}, Ask{});
    }
    return std::get<Status>(std::get<effect::SendControl>(machine.takeEffects().back()).body).slow;
  };
  EXPECT_TRUE(slowAfter(900ms).empty());
  machine.onGone(now, Rank{4}, Reason::dead);
  EXPECT_TRUE(slowAfter(900ms).empty());
  EXPECT_EQ(slowAfter(500ms), only(coordinator));
}

TEST(Machine, NoResultMakesItForgetARoundThatItIsIn) {
  Machine machine = entered(1);
  const Rank coordinator{(machine.liveMembers().me().value + 2) % 3};
  machine.enter(Time{1s}, Seq{2}, small());
  machine.take(Time{1s}, coordinator,
               {Seq{1}, ChunkIndex{0}, {coordinator, only(coordinator), 1, {}}, Seq{99}});
  while (!machine.takeEffects().empty()) {
  }
  EXPECT_FALSE(machine.knows(Seq{1}));
  EXPECT_TRUE(machine.knows(Seq{2}));
}

// A strict collective waits for a dead rank for as long as that counts as a live member.
TEST(Machine, ADeathOnAnotherHostIsToldUntilItCounts) {
  Settings settings;
  settings.ground.size = 3;
  settings.me = Rank{1};
  Machine machine(settings);
  machine.begin(Time{1s}, {});
  machine.onEnded(Time{1s}, Rank{2});  // rank 0 is told, and does not ask
  const Time again = machine.nextDeadline();
  ASSERT_LT(again, Time{1s} + settings.patience);
  machine.tick(again);
  Status result;
  result.in = ContributorSet::firstN(3);
  machine.control(again, Rank{0}, result);
  EXPECT_EQ(machine.liveMembers().why(Rank{2}), Reason::dead);
}

TEST(Machine, WhatWasGivenUpAsDamagedIsNotMadeGoodByAnotherMessage) {
  Machine machine = entered(1);
  const Rank coordinator{(machine.liveMembers().me().value + 2) % 3};
  for (int i = 0; i < 40; ++i) machine.onDamaged(coordinator, Seq{2}, ChunkIndex{0}, small());
  machine.take(Time{1s}, coordinator,
               {Seq{1}, ChunkIndex{0}, {coordinator, only(coordinator), 1, {}}, Seq{1}});
  machine.control(Time{1s}, coordinator, Ask{});
  const auto said = std::get<effect::SendControl>(machine.takeEffects().back());
  EXPECT_EQ(std::get<Status>(said.body).damaged, only(coordinator));
}

TEST(Machine, WhoHasLeftPutsNobodyOut) {
  Machine machine = entered(1);
  const Rank other{(machine.liveMembers().me().value + 1) % 3};
  machine.onGone(Time{2s}, other, Reason::left);
  machine.control(Time{2s}, other,
                  Out{only(machine.liveMembers().me()), Reason::unreachable, {}, {}});
  EXPECT_FALSE(machine.out());
}

// Rank 0 coordinates for twice the `patience`, in which only rank 1 replies.
bool staysIfRankOneHears(const ContributorSet& whom, bool returns = true,
                         const std::vector<std::uint32_t>& hosts = {}) {
  Settings settings;
  settings.ground.size = 3;
  settings.returns = returns;
  settings.expendable = true;
  Machine coordinator(settings);
  coordinator.begin(Time{1s}, hosts);
  coordinator.enter(Time{1s}, Seq{1}, small());
  Status status;
  status.in = coordinator.liveMembers().in();
  status.entered = status.stuck = Seq{1};
  status.hears = whom;
  for (Time now{1s}; now < Time{1s} + 2 * settings.patience; now += 100ms) {
    coordinator.tick(now);
    coordinator.control(now, Rank{1}, status);
  }
  return coordinator.liveMembers().in().contains(Rank{2});
}

TEST(Machine, ACoordinatorBehindABadLinkDoesNotEvictWhomOthersHear) {
  EXPECT_TRUE(staysIfRankOneHears(only(Rank{2})));
  EXPECT_FALSE(staysIfRankOneHears({}));
}

TEST(Machine, WhoCanNotReturnGoesOnlyIfItsHostAnswers) {
  EXPECT_FALSE(staysIfRankOneHears({}, false, {0, 1, 1}));
  EXPECT_TRUE(staysIfRankOneHears({}, false, {0, 0, 1}));
}

TEST(Machine, WhoIsSilentInAViewChangeGoesThoughNobodyIsInARound) {
  Settings settings;
  settings.ground.size = 2;
  settings.returns = true;
  Machine coordinator(settings);
  coordinator.begin(Time{1s}, {});
  coordinator.onViewChange(Time{1s}, only(Rank{1}));
  for (Time now{1s}; now <= Time{1s} + settings.patience; now += 50ms) coordinator.tick(now);
  EXPECT_EQ(coordinator.liveMembers().in(), only(Rank{0}));
}

// No rank is in a round, and each of the two waits for the other's announcement of the next view.
TEST(Machine, OfTwoThatLoseEachOtherInAViewChangeOneGoes) {
  Settings settings;
  settings.ground.size = 3;
  Machine coordinator(settings);
  coordinator.begin(Time{1s}, {});
  Status status;
  status.in = coordinator.liveMembers().in();
  status.told = only(Rank{0});
  coordinator.control(Time{2s}, Rank{1}, status);
  status.told = {};
  for (const std::uint32_t r : {1, 2}) {
    status.lost = only(Rank{3 - r});
    coordinator.control(Time{2s}, Rank{r}, status);
  }
  EXPECT_EQ(coordinator.liveMembers().in(), ContributorSet::firstN(2));
}

}  // namespace
}  // namespace papilio::fault::protocol
