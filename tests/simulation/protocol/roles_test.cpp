// The rules for miners, one by one. random_test.cpp combines them with faults and lies.
#include <gtest/gtest.h>

#include "protocol/world.hpp"

namespace papilio::fault::protocol {
namespace {

// The miners are the majority, and have the lowest ranks.
Job withMiners(std::uint32_t validators) {
  Job job;
  job.size = 4 + validators;
  job.miners = ContributorSet::firstN(4);
  job.returns = true;
  return job;
}

// Runs the job. `expected` has a 1 for each rank that completes it, and a 0 for the others.
void expectFinishers(World& world, const std::string& expected) {
  world.run();
  for (const auto& what : world.violations()) ADD_FAILURE() << what;
  std::string found;
  for (Rank rank{0}; rank.value < expected.size(); ++rank.value) {
    found += world.succeeded(rank) ? '1' : '0';
  }
  EXPECT_EQ(found, expected);
}

TEST(Roles, AMinerWithAResultThatNoValidatorHasIsEvicted) {
  Job job = withMiners(2);
  job.numel = 100;
  World world(job, 1);
  world.withhold(Rank{5}, Rank{4});  // rank 5 reduces the first round
  for (const std::uint32_t miner : {2, 3}) world.withhold(Rank{5}, Rank{miner});
  world.after(100ms, [&] { world.freeze(Rank{5}, 1h); });
  expectFinishers(world, "001110");
  EXPECT_EQ(world.diverged(), ContributorSet::firstN(2));
}

TEST(Roles, AMinerStaysIfAValidatorHasItsResult) {
  Job job = withMiners(3);
  job.numel = 100;
  World world(job, 1);
  world.withhold(Rank{5}, Rank{6});  // its successor
  world.after(100ms, [&] { world.freeze(Rank{5}, 1h); });
  expectFinishers(world, "1111101");
}

TEST(Roles, OneValidatorOutvotesAllMiners) {
  World world(withMiners(1), 2);
  for (const std::uint32_t miner : {0, 1, 2}) world.wrong(Rank{miner});
  expectFinishers(world, "00011");
}

TEST(Roles, TheSideWithMostValidatorsContinues) {
  World world(withMiners(3), 3);
  ContributorSet::firstN(5).forEach([&](Rank one) {
    for (const std::uint32_t other : {5, 6}) {
      world.block(one, Rank{other}, 1h);
      world.block(Rank{other}, one, 1h);
    }
  });
  expectFinishers(world, "0000011");
}

TEST(Roles, MinersThatStarveOneValidatorGoThemselves) {
  World world(withMiners(3), 4);
  for (const std::uint32_t miner : {0, 1, 2}) world.withhold(Rank{miner}, Rank{5});
  expectFinishers(world, "0001111");
}

TEST(Roles, AMinerThatIsLateOrTricklesIsEvicted) {
  Job job = withMiners(2);
  job.numel = 4'000'000;
  job.rounds = 3;
  World late(job, 5), trickling(job, 5);
  late.away(Rank{1}, 10s);
  expectFinishers(late, "101111");
  trickling.blame(Rank{1});
  trickling.slow(Rank{1}, Rank{5}, 200ms);
  expectFinishers(trickling, "101111");
}

TEST(Roles, MinersStopWithoutValidators) {
  World killed(withMiners(1), 6), frozen(withMiners(1), 6);
  killed.after(20ms, [&] { killed.kill(Rank{4}); });
  expectFinishers(killed, "00000");
  frozen.after(20ms, [&] { frozen.freeze(Rank{4}, 1h); });
  expectFinishers(frozen, "00001");
}

TEST(Roles, AMinerThatIgnoresAViewChangeIsEvicted) {
  Settings settings;
  settings.ground.size = 2;
  settings.miners = only(Rank{1});
  Machine validator(settings);
  validator.begin(Time{1s}, {});
  const Time due = Time{1s} + kLinkPatience * settings.patience;
  for (Time now{1s}; now <= due; now += 100ms) {
    EXPECT_TRUE(validator.liveMembers().in().contains(Rank{1}));
    validator.onViewChange(now, settings.miners);
    validator.control(now, Rank{1}, Status{});
    validator.tick(now);
  }
  EXPECT_EQ(validator.liveMembers().in(), only(Rank{0}));
}

}  // namespace
}  // namespace papilio::fault::protocol
