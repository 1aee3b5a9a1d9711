// What the rules of protocol/machine.hpp are for, one by one.
#include <gtest/gtest.h>

#include "fault/membership/rules.hpp"
#include "protocol/world.hpp"

namespace papilio::fault::protocol {
namespace {

Job four(bool returns = false) {
  Job job;
  job.size = 4;
  job.returns = returns;
  return job;
}

void expectGood(const World& world) {
  for (const auto& what : world.violations()) ADD_FAILURE() << what;
}

TEST(Scenario, NobodyFailsAndNobodyTalksAboutIt) {
  World world(four(), 1);
  world.run();
  expectGood(world);
  EXPECT_EQ(world.controls(), 0u);
  EXPECT_EQ(world.returned(), 4 * four().rounds);
}

TEST(Scenario, AReducerDiesWhenItHasToldOneOfThem) {
  for (std::uint32_t victim = 0; victim < 4; ++victim) {
    World world(four(), 2);
    world.after(20ms,
                [&] { world.whenAnswering(Rank{victim}, [&] { world.kill(Rank{victim}); }); });
    world.run();
    expectGood(world);
    EXPECT_FALSE(world.in(Rank{victim}));
    for (std::uint32_t r = 0; r < 4; ++r) {
      if (r == victim) continue;
      EXPECT_LT(world.longest(Rank{r}), 50ms) << "nobody has to be asked";
    }
  }
}

TEST(Scenario, ASilentRankIsWaitedForOnceIfItCanComeBack) {
  World calm(four(true), 3);
  calm.run();
  for (std::uint32_t victim = 0; victim < 4; ++victim) {
    World world(four(true), 3);
    world.after(20ms, [&] { world.freeze(Rank{victim}, 5s); });
    world.run();
    expectGood(world);
    EXPECT_FALSE(world.in(Rank{victim})) << "it has to hear that it is out";
    for (std::uint32_t r = 0; r < 4; ++r) {
      if (r == victim) continue;
      EXPECT_TRUE(world.in(Rank{r}));
      EXPECT_LT(world.longest(Rank{r}) - calm.longest(Rank{r}), four().patience);
    }
  }
}

TEST(Scenario, OrUntilItGoesOn) {
  World world(four(), 3);
  world.after(20ms, [&] { world.freeze(Rank{1}, 5s); });
  world.run();
  expectGood(world);
  EXPECT_EQ(world.returned(), 4 * four().rounds);
}

TEST(Scenario, WhoIsBackInTimeStays) {
  World world(four(true), 4);
  world.after(20ms, [&] { world.freeze(Rank{1}, 400ms); });
  world.run();
  expectGood(world);
  for (std::uint32_t r = 0; r < 4; ++r) EXPECT_TRUE(world.in(Rank{r}));
}

// A long partition has ended, and only one end of a link has given up the other.
TEST(Scenario, ALinkThatOneEndHasLostCostsOneOfItsEnds) {
  for (std::uint64_t seed = 0; seed < 240; ++seed) {
    const Rank rank{static_cast<std::uint32_t>(seed % 4)};
    const Rank peer{static_cast<std::uint32_t>((rank.value + 1 + seed / 4 % 3) % 4)};
    Job job = four(true);
    job.views = seed / 12 % 2 == 0;
    job.mixed = seed / 24 % 2 == 0;
    World world(job, seed);
    world.after(20ms, [&] { world.giveUp(rank, peer); });
    world.run();
    SCOPED_TRACE("seed " + std::to_string(seed));
    expectGood(world);
    for (std::uint32_t r = 0; r < 4; ++r) {
      if (Rank{r} == rank || Rank{r} == peer) continue;
      EXPECT_TRUE(world.in(Rank{r}));
      EXPECT_LT(world.longest(Rank{r}), 2 * job.patience);
    }
    EXPECT_NE(world.in(rank), world.in(peer));
  }
}

// TCP backs off during an outage, so data may resume as much later again as the polls' replies.
TEST(Scenario, APartitionThatHealsCostsNoRank) {
  for (std::uint64_t seed = 0; seed < 60; ++seed) {
    Job job = four();
    job.patience = 250ms;
    const Duration outage = 500ms + 50ms * (seed % 20);
    const Rank border{static_cast<std::uint32_t>(1 + seed / 20)};
    World world(job, seed);
    world.after(20ms, [&] {
      for (const Rank one : ContributorSet::firstN(border.value).ranks()) {
        for (const Rank other :
             (ContributorSet::firstN(4) - ContributorSet::firstN(border.value)).ranks()) {
          for (const auto& [from, to] : {std::pair{one, other}, std::pair{other, one}}) {
            world.block(from, to, outage);
            world.block(from, to, 2 * outage, true);
          }
        }
      }
    });
    world.run();
    SCOPED_TRACE("seed " + std::to_string(seed));
    expectGood(world);
    for (std::uint32_t r = 0; r < 4; ++r) EXPECT_TRUE(world.succeeded(Rank{r}));
    EXPECT_GT(world.longest(Rank{0}), 3 * outage / 2);
  }
}

TEST(Scenario, ALinkThatStaysSilentAfterAnOutageStillCostsOneOfItsEnds) {
  World world(four(), 1);
  world.after(20ms, [&] {
    for (const Rank other : {Rank{0}, Rank{1}, Rank{2}}) world.block(Rank{3}, other, 1s);
    world.withhold(Rank{3}, Rank{1});
  });
  world.run();
  expectGood(world);
  EXPECT_NE(world.in(Rank{1}), world.in(Rank{3}));
  EXPECT_LT(world.longest(Rank{0}), 2s + 2 * four().patience);
}

TEST(Scenario, WhoAnswersIsWaitedFor) {
  World world(four(), 5);
  world.after(20ms, [&] { world.away(Rank{2}, 30s); });
  world.run();
  expectGood(world);
  EXPECT_EQ(world.returned(), 4 * four().rounds);
  EXPECT_GT(world.longest(Rank{0}), 29s);
}

TEST(Scenario, OrLeftBehindIfItCanTakeAState) {
  const Job job = four(true);
  World world(job, 6);
  world.after(20ms, [&] { world.away(Rank{2}, 30s); });
  world.run();
  expectGood(world);
  EXPECT_FALSE(world.in(Rank{2}));
  EXPECT_LT(world.longest(Rank{0}), job.patience * 14 / 10);
}

// The others wait for the reducer, which waits for the late rank.
TEST(Scenario, AndNobodyElseIsTakenForSlow) {
  for (std::uint64_t seed = 1; seed <= 60; ++seed) {
    Job job = four(true);
    job.size = 3;
    job.mixed = true;
    World world(job, seed);
    world.after(20ms, [&] { world.away(Rank{1}, 30s); });
    world.run();
    expectGood(world);
    EXPECT_TRUE(world.in(Rank{0}) && world.in(Rank{2})) << "seed " << seed;
  }
}

// Little by little something comes from it all the time.
TEST(Scenario, WhoseDataTricklesIsLeftBehind) {
  const Job job = four(true);
  World world(job, 10);
  world.blame(Rank{2});
  world.after(20ms, [&] {
    for (const std::uint32_t other : {0U, 1U, 3U}) world.slow(Rank{2}, Rank{other}, 90ms);
  });
  world.run();
  expectGood(world);
  EXPECT_FALSE(world.in(Rank{2}));
  for (const std::uint32_t other : {0U, 1U, 3U}) EXPECT_TRUE(world.in(Rank{other}));
}

TEST(Scenario, ASlowLinkIsBlamedOnlyIfThePlanExpectedMore) {
  for (const double rate : {1e5, 1e9}) {
    const MemberRate fast{true, true, 1e9};
    LinkPlans plans;
    plans.add(Seq{1}, makePlan(std::array{fast, fast, MemberRate{true, true, rate}, fast}, {}));
    Job job = four(true);
    job.plans = &plans;
    job.rounds = 2;
    job.numel = rate < 1e9 ? 250'000 : 4'000'000;  // equally many chunks
    World world(job, 10);
    world.blame(Rank{2});
    for (const std::uint32_t other : {0U, 1U, 3U}) world.slow(Rank{2}, Rank{other}, 90ms);
    world.run();
    expectGood(world);
    EXPECT_EQ(world.in(Rank{2}), rate < 1e9);
  }
}

// On that link, a chunk takes ten times the `patience`, and any message up to one. If that rank
// coordinates, the replies to one poll never arrive together, and its polls keep others from
// coordinating.
TEST(Scenario, WhoseLinkIsFullGoesAlone) {
  for (const std::uint32_t size : {4U, 8U, 16U}) {
    for (std::uint64_t seed = 1; seed <= 40; ++seed) {
      SCOPED_TRACE(std::to_string(size) + " ranks, seed " + std::to_string(seed));
      Job job = four(true);
      job.size = size;
      job.rounds = 2;
      job.numel = 2'000'000;
      const Rank victim{seed % 4 == 0 ? 2U : 0U};
      World world(job, seed);
      world.congest(victim, 10 * job.patience, job.patience);
      world.run();
      expectGood(world);
      EXPECT_FALSE(world.in(victim));
      ASSERT_LT(toSeconds(world.longest(Rank{1})), 3.5 * toSeconds(job.patience));
    }
  }
}

// The next rank coordinates for the others, and does not consider rank 3 silent.
TEST(Scenario, WhomAloneTheCoordinatorReachesStays) {
  Job job = four(true);
  job.size = 6;
  World world(job, 11);
  world.after(20ms, [&] {
    for (const std::uint32_t other : {1U, 2U, 4U, 5U}) {
      world.block(Rank{0}, Rank{other}, 10s);
      world.block(Rank{other}, Rank{0}, 10s);
    }
  });
  world.run();
  expectGood(world);
  for (std::uint32_t r = 0; r < job.size; ++r) EXPECT_EQ(world.in(Rank{r}), r != 0) << r;
}

// A small round has one reducer, and so one stalled link. If the reducer were evicted, each
// successor would be at the end of such a link.
TEST(Scenario, WhoseDataDoesNotComeThroughGoesAndNoReducer) {
  for (std::uint32_t victim = 0; victim < 4; ++victim) {
    Job job = four();
    job.numel = 100;
    World world(job, 12);
    for (std::uint32_t r = 0; r < job.size; ++r) {
      if (r != victim) world.slow(Rank{victim}, Rank{r}, 1h);
    }
    world.blame(Rank{victim});
    world.run();
    expectGood(world);
    for (std::uint32_t r = 0; r < job.size; ++r) EXPECT_EQ(world.in(Rank{r}), r != victim) << r;
  }
}

TEST(Scenario, OfTwoHalvesOneGoesOn) {
  World world(four(), 7);
  world.after(20ms, [&] {
    for (std::uint32_t a = 0; a < 2; ++a) {
      for (std::uint32_t b = 2; b < 4; ++b) {
        world.block(Rank{a}, Rank{b}, 10s);
        world.block(Rank{b}, Rank{a}, 10s);
      }
    }
  });
  world.run();
  expectGood(world);
  for (std::uint32_t r = 0; r < 4; ++r) EXPECT_EQ(world.in(Rank{r}), r < 2);
}

// The coordinator loses one of three ranks, and the other one just after its reply, before that
// rank hears of the eviction. The coordinator is the lowest of the two ranks that it still counts,
// but the others are two of three.
TEST(SlowScenario, ACoordinatorThatIsCutOffStepByStepDoesNotGoOnAlone) {
  for (Duration second = 20ms; second < 600ms; second += 5ms) {
    SCOPED_TRACE(milliseconds(second));
    Job job = four(true);
    job.size = 3;
    job.rounds = 400;
    World world(job, 13);
    world.after(20ms, [&] {
      world.block(Rank{0}, Rank{2}, 10s);
      world.block(Rank{2}, Rank{0}, 10s);
      world.block(Rank{1}, Rank{2}, 450ms);
      world.block(Rank{2}, Rank{1}, 450ms);
    });
    world.after(second, [&] { world.block(Rank{0}, Rank{1}, 10s); });
    world.after(second + 150ms, [&] { world.block(Rank{1}, Rank{0}, 10s); });
    world.run();
    expectGood(world);
    EXPECT_FALSE(world.in(Rank{0}) && world.in(Rank{1}));
  }
}

// A network does not part the processes of one host.
TEST(Scenario, OfTwoOnOneHostEitherGoesOnWithoutAFrozenOne) {
  for (std::uint32_t victim = 0; victim < 2; ++victim) {
    Job job;
    job.size = 2;
    job.hosts = {0, 0};
    job.returns = true;
    World world(job, 8);
    world.after(20ms, [&] { world.freeze(Rank{victim}, 5s); });
    world.run();
    expectGood(world);
    EXPECT_TRUE(world.in(Rank{1 - victim}));
    EXPECT_FALSE(world.in(Rank{victim}));
  }
}

TEST(Scenario, TheWrongModelIsEvictedWithoutAPatience) {
  World world(four(), 9);
  world.after(20ms, [&] { world.wrong(Rank{3}); });
  world.run();
  expectGood(world);
  EXPECT_FALSE(world.in(Rank{3}));
  EXPECT_LT(world.longest(Rank{0}), four().patience / 2);
}

TEST(Scenario, ABusyRankIsWaitedForUpToTheBusyLimit) {
  for (const Duration busy : {8s, 30s}) {
    Job job = four(true);
    job.busy_limit = 10s;
    World world(job, 6);
    world.after(20ms, [&] { world.away(Rank{0}, busy); });
    world.run();
    expectGood(world);
    EXPECT_EQ(world.in(Rank{0}), busy < job.busy_limit);
    EXPECT_NEAR(toSeconds(world.longest(Rank{1})), toSeconds(std::min(busy, job.busy_limit)), 0.5);
  }
}

TEST(Scenario, TheWaitForABusyRankIsNotTakenForASlowLink) {
  for (std::uint32_t seed = 0; seed < 40; ++seed) {
    Job job = four(true);
    job.busy_limit = 10s;
    job.numel = seed % 2 == 0 ? 100 : 400'000;
    World world(job, seed);
    const Rank busy{seed / 2 % 4};
    world.after(20ms, [&] {
      world.away(busy, 2s + seed * 7ms);
      for (std::uint32_t r = 0; r < 4; ++r) world.slow(busy, Rank{r}, 40ms);
    });
    world.run();
    expectGood(world);
    EXPECT_EQ(world.returned(), 4 * job.rounds) << "seed " << seed;
  }
}

TEST(Scenario, AnExcusedRankIsWaitedForUntilItsExcuseEnds) {
  for (std::uint32_t seed = 0; seed < 40; ++seed) {
    SCOPED_TRACE(seed);
    Job job = four(true);
    job.numel = seed % 2 == 0 ? 100 : 400'000;
    World world(job, seed);
    const Rank leader{seed / 2 % 4};
    const Duration busy = seed < 20 ? 3s + seed * 7ms : 30s;
    world.after(20ms, [&] {
      world.excuse(leader, 10s);
      world.away(leader, busy);
      for (std::uint32_t r = 0; r < 4; ++r) world.slow(leader, Rank{r}, 40ms);
    });
    world.run();
    expectGood(world);
    EXPECT_EQ(world.in(leader), busy < 10s);
    EXPECT_LT(world.longest(Rank{(leader.value + 1) % 4}), 10s + 2 * job.patience);
  }
}

TEST(Scenario, AnExcuseDoesNotProtectAFrozenRank) {
  World world(four(true), 3);
  world.after(20ms, [&] {
    world.excuse(Rank{2}, 10s);
    world.freeze(Rank{2}, 5s);
  });
  world.run();
  expectGood(world);
  EXPECT_FALSE(world.in(Rank{2}));
  EXPECT_LT(world.longest(Rank{0}), 2 * four().patience);
}

// The longest wait of rank 0 in a view of three ranks, which rank 1 never enters.
Duration pauseWithoutRankOne(const ContributorSet& evicted_again, std::uint64_t seed) {
  Job job = four(true);
  job.size = 3;
  World next(job, seed);
  next.freeze(Rank{1}, 10s);
  next.expel(Rank{0}, evicted_again);
  next.run();
  expectGood(next);
  return next.longest(Rank{0});
}

// The death of rank 3 calls for a new view. Rank 1 agrees to it, but is then evicted as too late.
TEST(Scenario, AViewDoesNotWaitForARankThatWasEvictedAfterTheAgreement) {
  int stale_views = 0;
  for (std::uint64_t seed = 0; seed < 100; ++seed) {
    SCOPED_TRACE(seed);
    Job job = four(true);
    job.views = true;
    World world(job, seed);
    world.after(20ms, [&] { world.away(Rank{1}, 4 * job.patience); });
    world.after(30ms, [&] { world.kill(Rank{3}); });
    world.run();
    expectGood(world);
    const auto& view = world.view(Rank{0});
    if (!view || !view->members.contains(Rank{1}) || world.view(Rank{1})) continue;
    ++stale_views;
    const auto evicted =
        membership::evictedSinceAgreement(view->members, {}, world.remaining(Rank{0}));
    EXPECT_GT(pauseWithoutRankOne({}, seed), job.patience / 2);
    EXPECT_LT(pauseWithoutRankOne(evicted, seed), job.patience / 5);
  }
  EXPECT_GT(stale_views, 0);
}

TEST(Scenario, TheBusyLimitDoesNotProtectAFrozenRank) {
  Job job = four(true);
  job.busy_limit = 10s;
  World world(job, 3);
  world.after(20ms, [&] { world.freeze(Rank{2}, 5s); });
  world.run();
  expectGood(world);
  EXPECT_FALSE(world.in(Rank{2}));
  EXPECT_LT(world.longest(Rank{0}), 2 * job.patience);
}

TEST(Scenario, ReturnedRanksLoseEvenIfTheyAreHalfOrMost) {
  for (std::uint32_t size = 2; size <= 4; ++size) {
    Job job = four(true);
    job.size = size;
    job.returned = ContributorSet::firstN(size - 1);
    World world(job, 9);
    world.after(20ms, [&] { job.returned.forEach([&](Rank rank) { world.wrong(rank); }); });
    world.run();
    for (std::uint32_t r = 0; r < size; ++r) EXPECT_EQ(world.in(Rank{r}), r == size - 1);
  }
}

}  // namespace
}  // namespace papilio::fault::protocol
