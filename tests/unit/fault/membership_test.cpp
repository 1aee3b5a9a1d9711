#include <gtest/gtest.h>

#include "fault/membership/admission.hpp"
#include "fault/membership/rules.hpp"

namespace papilio::fault::membership {
namespace {

using Action = Applicant::Action;
constexpr Observation kRunning{.connected = 2, .possible = 2};

ContributorSet of(std::initializer_list<std::uint32_t> ranks) {
  ContributorSet out;
  for (const std::uint32_t rank : ranks) out.insert(Rank{rank});
  return out;
}

TEST(Membership, AViewStartsWithMostOrWithTheHalfThatHasTheLowestRank) {
  EXPECT_FALSE(viewCanStart(of({0, 1, 2}), of({0, 3})));
  EXPECT_TRUE(viewCanStart(of({0, 1, 2}), of({1, 2})));
  EXPECT_TRUE(viewCanStart(of({1, 2, 3, 4}), of({1, 4})));
  EXPECT_FALSE(viewCanStart(of({1, 2, 3, 4}), of({2, 3})));
}

TEST(Membership, SomeMemberIsAlwaysSenior) {
  EXPECT_EQ(returnedAfter(of({1}), of({0, 1, 2}), of({2})), of({1, 2}));
  EXPECT_EQ(returnedAfter(of({1, 2}), of({0, 1, 2}), of({0})), of({0}));
  EXPECT_EQ(returnedAfter(of({1, 2}), of({1, 2}), {}), of({}));
}

TEST(Membership, TheJobIsOverWhenAllItsLastMembersHaveFinished) {
  EXPECT_FALSE(jobIsOver({}));
  EXPECT_FALSE(jobIsOver({{Rank{0}, of({0, 1})}}));
  EXPECT_TRUE(jobIsOver({{Rank{0}, of({0, 1, 2})}, {Rank{1}, of({0, 1})}}));
  EXPECT_TRUE(hasOutlivedJob(of({2, 3}), of({2, 3}), of({0, 1})));
  EXPECT_FALSE(hasOutlivedJob(of({1, 2, 3}), of({1, 2, 3}), of({0})));
  EXPECT_FALSE(hasOutlivedJob(of({2, 3}), of({3}), of({0, 1})));
}

TEST(Membership, ADeathAfterTheLastStepDoesNotKeepTheJobOpen) {
  const auto all = of({0, 1, 2, 3});
  const std::map<Rank, ContributorSet> two{{Rank{0}, all}, {Rank{1}, all}};
  EXPECT_TRUE(jobIsOver(two, true));
  EXPECT_FALSE(jobIsOver(two, false)) << "the other two may still be training";
  EXPECT_FALSE(jobIsOver({{Rank{0}, all}}, true)) << "one rank left early, and the rest crashed";
  EXPECT_FALSE(jobIsOver({}, true));
}

TEST(Applicant, BackoffDoublesUpToAnHourAndHalvesAgain) {
  Applicant applicant({}, 60s, 20s);
  const auto afterEvictions = [&](Duration now, std::initializer_list<std::uint64_t> steps) {
    Duration total{};
    for (const std::uint64_t step : steps) total += applicant.onEvicted(Time{now}, step);
    return total;
  };
  EXPECT_EQ(afterEvictions(1000s, {1, 2, 3}), 30s);
  EXPECT_EQ(afterEvictions(1000s, {4, 5, 40, 41}), 0s);
  EXPECT_EQ(afterEvictions(1000s, {42}), 60s);
  EXPECT_EQ(afterEvictions(2360s, {50, 51, 52}), 30s);
  for (int i = 0; i < 100; ++i) applicant.backOff(Time{2360s});
  EXPECT_EQ(applicant.backOff(Time{2360s}), 1h);
}

TEST(Applicant, EveryWaitEnds) {
  Applicant applicant({}, 60s, 20s);
  EXPECT_EQ(applicant.look(Time{0s}, kRunning), Action::ask);
  EXPECT_EQ(applicant.look(Time{11s}, kRunning), Action::report);
  EXPECT_EQ(applicant.look(Time{61s}, kRunning), Action::timed_out);
  EXPECT_EQ(applicant.look(Time{62s}, {.admitted = true, .possible = 2}), Action::ask);
  EXPECT_EQ(applicant.look(Time{83s}, {.possible = 2}), Action::no_members);
  EXPECT_EQ(applicant.look(Time{84s}, {.over = true}), Action::job_over);
}

TEST(Applicant, TheWaitCountsFromTheLatestAdvanceOfTheMembers) {
  Applicant applicant({}, 60s, 20s);
  Observation advancing = kRunning;
  advancing.advancing = true;
  EXPECT_EQ(applicant.look(Time{0s}, kRunning), Action::ask);
  EXPECT_EQ(applicant.look(Time{50s}, advancing), Action::report);
  EXPECT_EQ(applicant.look(Time{109s}, kRunning), Action::report);
  EXPECT_EQ(applicant.look(Time{111s}, kRunning), Action::timed_out);
}

TEST(BusyLimit, TheThirdDelayInTenStepsIsNotWaitedFor) {
  BusyLimit limit({}, 600s);
  limit.onStall(1);
  EXPECT_EQ(limit.at(1, false), 600s);
  EXPECT_EQ(limit.at(1, true), 5s);
  limit.onStall(2);
  EXPECT_EQ(limit.at(2, false), 5s);
  EXPECT_EQ(limit.at(11, false), 600s);
  EXPECT_EQ(BusyLimit({.mode = Mode::bounded}, 600s).at(1, false), 5s);
}

int stepsUntilLeaving(const GroupOptions& options, Duration period, Duration own,
                      const std::vector<Duration>& others) {
  Pace pace(options);
  for (int step = 1; step < 1000; ++step) {
    if (pace.onStep(period, own, others)) return step;
  }
  return 0;
}

TEST(Pace, ARankLeavesOnlyIfTheJobIsClearlyFasterWithoutIt) {
  EXPECT_EQ(stepsUntilLeaving({}, 3s, 3s, {1s, 1s, 1s}), 8);
  EXPECT_EQ(stepsUntilLeaving({}, 4s, 4s, {1s, 1s, 4s}), 8) << "two slow ranks";
  EXPECT_EQ(stepsUntilLeaving({}, 3s, 3s, {2s, 2s, 2s}), 0) << "its samples are worth the wait";
  EXPECT_EQ(stepsUntilLeaving({}, 9s, 3s, {1s, 1s, 1s}), 0) << "the network dominates";
  EXPECT_EQ(stepsUntilLeaving({}, 9s, 1100ms, {1s, 1s, 9s}), 0) << "another rank is slow";
  EXPECT_EQ(stepsUntilLeaving({.min_peers = 4}, 3s, 3s, {1s, 1s, 1s}), 0);
}

}  // namespace
}  // namespace papilio::fault::membership
