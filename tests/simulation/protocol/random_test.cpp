// Random faults, many at a time, under all checks.
//   PAPILIO_PROTOCOL_JOBS=100000   more of them
//   PAPILIO_PROTOCOL_SEED=123      one again, with its story
#include <gtest/gtest.h>

#include <cstdlib>
#include <iostream>

#include "protocol/world.hpp"

namespace papilio::fault::protocol {
namespace {

std::uint64_t fromEnvironment(const char* name, std::uint64_t otherwise) {
  const char* text = std::getenv(name);
  return text == nullptr ? otherwise : std::strtoull(text, nullptr, 10);
}

void befall(World& world, Random& random, std::uint32_t size, const Job& job, std::string& story) {
  const Rank one{random.rank(size)};
  const Rank other{(one.value + 1 + random.rank(size - 1)) % size};
  const Duration moment = random.upTo(60ms);
  const Duration lasts = random.upTo(random.chance(0.5) ? job.patience : 8 * job.patience);
  const auto then = [&](const std::string& what, std::function<void()> action) {
    story += what + " " + std::to_string(one.value) + "; ";
    if (random.chance(0.5)) {
      world.after(moment, std::move(action));
    } else {
      world.after(moment, [&world, one, action] { world.whenAnswering(one, action); });
    }
  };
  switch (random.between(0, 8)) {
    case 0:
    case 1: return then("kill", [&world, one] { world.kill(one); });
    case 2:
    case 3: return then("freeze", [&world, one, lasts] { world.freeze(one, lasts); });
    case 4: return then("away", [&world, one, lasts] { world.away(one, lasts); });
    case 5: {
      const bool data = random.chance(0.3), both = random.chance(0.5);
      return then("block", [=, &world] {
        world.block(one, other, lasts, data);
        if (both) world.block(other, one, lasts, data);
      });
    }
    case 6: return then("abort", [&world, one] { world.abort(one); });
    case 7: return then("wrong", [&world, one] { world.wrong(one); });
    default: return then("slow", [&world, one, other] { world.slow(one, other, 5ms); });
  }
}

void addMiners(Job& job, Random& random) {
  const std::uint32_t validators = 1 + random.rank(4);
  job.size = validators + 1 + random.rank(4);
  while (job.miners.count() < job.size - validators) job.miners.insert(Rank{random.rank(job.size)});
  job.hierarchical = job.shares = false;
  if (!job.hosts.empty()) job.hosts.resize(job.size);
}

struct Played {
  std::unique_ptr<World> world;
  bool calm = false;  // nothing that anybody had to talk about
  std::string story;
  std::size_t faults = 0;
};

Played play(std::uint64_t seed, bool tells, bool views = false, bool congested = false,
            bool roles = false) {
  Random random(seed);
  Job job;
  job.size = static_cast<std::uint32_t>(random.between(2, 6));
  job.depth = static_cast<std::uint32_t>(random.between(1, 3));
  job.mixed = random.chance(0.5);
  job.returns = random.chance(0.5);
  if (random.chance(0.3)) job.damage = 0.05;
  if (random.chance(0.4)) {
    for (std::uint32_t r = 0; r < job.size; ++r) job.hosts.push_back(random.rank(1 + job.size / 2));
    job.hierarchical = random.chance(0.8);
    job.shares = job.hierarchical && seed % 4 == 0;
  }
  if (views) {
    job.views = job.returns = true;
    job.depth = 1;
  }
  if (roles) addMiners(job, random);
  Played out;
  out.world = std::make_unique<World>(job, random.bits(), tells);
  out.faults = random.between(0, 4);
  out.calm = out.faults == 0 && job.damage == 0 && !(roles && job.mixed);
  out.story = std::to_string(job.size) + " ranks; ";
  for (std::size_t i = 0; i < out.faults; ++i) {
    befall(*out.world, random, job.size, job, out.story);
  }
  job.miners.forEach([&, &world = *out.world](Rank miner) {
    const bool lies = random.chance(0.3);
    out.story += (lies ? "liar " : "miner ") + std::to_string(miner.value) + "; ";
    if (lies) world.after(random.upTo(60ms), [&world, miner] { world.lie(miner); });
    out.calm = out.calm && !lies;
  });
  if (congested) {  // from any moment on: then nobody can be sure whose link it is
    World& world = *out.world;
    for (std::uint32_t r = 0; r < job.size; ++r) world.blame(Rank{r});
    const Duration chunk = random.upTo(job.patience / 4), stall = random.upTo(3 * job.patience);
    world.after(random.upTo(60ms), [=, &world] { world.congest(world.random(), chunk, stall); });
    out.calm = false;
  }
  try {
    out.world->run();
  } catch (const std::exception& error) {  // a broken rule may break more than promises
    out.world->fail(error.what());
  }
  return out;
}

void playMany(bool views, bool congested = false, bool roles = false) {
  const std::uint64_t only = fromEnvironment("PAPILIO_PROTOCOL_SEED", 0);
  const std::uint64_t many =
      fromEnvironment("PAPILIO_PROTOCOL_JOBS", 3000) / (congested || roles ? 5 : 1);
  const std::uint64_t jobs = only != 0 ? 1 : many;
  std::uint64_t failed = 0, returned = 0, changed = 0;
  for (std::uint64_t i = 0; i < jobs; ++i) {
    const std::uint64_t seed = only != 0 ? only : fromEnvironment("PAPILIO_PROTOCOL_FIRST", 1) + i;
    const Played played = play(seed, only != 0, views, congested, roles);
    const World& world = *played.world;
    changed += world.changedView() ? 1 : 0;
    returned += world.returned();
    for (const auto& line : world.lines()) std::cout << line << "\n";
    EXPECT_TRUE(!played.calm || world.controls() == 0) << "seed " << seed;
    if (world.violations().empty()) continue;
    ++failed;
    if (failed <= 20 || only != 0) {
      std::cout << "seed " << seed << ": " << played.story << world.violations().front() << "\n";
    }
  }
  std::cout << jobs << " jobs, " << returned << " returns, " << failed << " failed\n";
  EXPECT_EQ(failed, 0u);
  EXPECT_GE(changed, views ? jobs / 4 : 0);
}

TEST(SlowRandom, AllGetTheSameWhoeverFails) { playMany(false); }
TEST(SlowRandom, AllEnterTheSameViewWhoeverFails) { playMany(true); }
TEST(SlowRandom, AllGetTheSameBehindAFullLinkWhoeverFails) { playMany(false, true); }
TEST(SlowRandom, AllGetTheSameWhateverMinersSay) { playMany(false, false, true); }
TEST(Random, AllEnterTheSameViewWhateverMinersSay) { playMany(true, false, true); }

// A rank wakes that was frozen for several patiences, and whom it had held up has not moved yet.
TEST(Random, NobodyGoesForOneThatWakes) {
  for (const std::uint64_t seed : {1000188, 1001483, 1048879, 1113762, 1147342, 1295306}) {
    const Played played = play(seed, false);
    for (const auto& what : played.world->violations()) ADD_FAILURE() << seed << ": " << what;
  }
}

// A validator was busy for several patiences, and its results are still on their way.
TEST(Random, AMinerThatHasWaitedForABusyValidatorStays) {
  for (const std::uint64_t seed : {5000063, 5000103, 5003291, 5003603}) {
    const Played played = play(seed, false, false, false, true);
    for (const auto& what : played.world->violations()) ADD_FAILURE() << seed << ": " << what;
  }
}

// The coordinator's link delays its evictions, or the replies on which they are based.
TEST(Random, ACoordinatorThatIsCutOffStepByStepDoesNotGoOnAlone) {
  for (const std::uint64_t seed : {292, 8812}) {
    const Played played = play(seed, false, false, true);
    for (const auto& what : played.world->violations()) ADD_FAILURE() << seed << ": " << what;
  }
}

// The link of the rank that speaks for a host stands still for more than a patience.
TEST(Random, NobodyGoesForTheSpeakerOfItsHost) {
  for (const std::uint64_t seed : {11483, 23386, 52897}) {
    const Played played = play(seed, false, true);
    for (const auto& what : played.world->violations()) ADD_FAILURE() << seed << ": " << what;
  }
}

}  // namespace
}  // namespace papilio::fault::protocol
