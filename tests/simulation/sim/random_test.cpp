// Random jobs: tens of thousands of collectives, with and without faults, under all checkers.
//   PAPILIO_SIM_ROUNDS=200000   more of them
//   PAPILIO_SIM_FIRST=5000000   other ones: the seed of the first job
//   PAPILIO_SIM_SEED=123        one job again, with its trace
#include <gtest/gtest.h>

#include <cstdlib>
#include <iostream>
#include <string>

#include "sim/random_job.hpp"

namespace papilio::sim {
namespace {

constexpr std::uint64_t kFirstSeed = 1'000'000;
constexpr std::uint64_t kExplained = 3;  // failed jobs shown with their traces

std::uint64_t fromEnvironment(const char* name, std::uint64_t otherwise) {
  const char* text = std::getenv(name);
  return text == nullptr ? otherwise : std::strtoull(text, nullptr, 10);
}

// What one suite plays. RandomJobs: a few faults, and none in one job of eight; Swarms: many.
struct Kind {
  const char* suite;
  bool swarm;
  Places places;
  Trouble trouble(std::uint64_t seed) const {
    return swarm ? Trouble::swarm : seed % 8 == 7 ? Trouble::none : Trouble::some;
  }
  RandomJob job(std::uint64_t seed, bool tracing) const {
    return randomJob(seed, trouble(seed), tracing, places);
  }
};
constexpr Kind kJobs{"RandomJobs", false, Places::own};
constexpr Kind kSharedJobs{"RandomJobs", false, Places::shared};
constexpr Kind kSwarms{"Swarms", true, Places::own};
constexpr Kind kSharedSwarms{"Swarms", true, Places::shared};

const char* testOf(Places places) {
  switch (places) {
    case Places::own: return "HoldTheInvariants";
    case Places::shared: return "OnSharedHostsToo";
  }
  return "";
}

std::string excerpt(const std::vector<std::string>& lines) {
  constexpr std::size_t kMost = 120;
  std::string out;
  const std::size_t from = lines.size() > kMost ? lines.size() - kMost : 0;
  for (std::size_t i = from; i < lines.size(); ++i) out += lines[i] + "\n";
  return out;
}

// Runs the job again with a trace that ends where the first violation was found.
std::string explain(std::uint64_t seed, const Kind& kind) {
  RandomJob job = kind.job(seed, true);
  job.world->run();
  const auto& violations = job.world->checker().violations();
  std::string out = "seed " + std::to_string(seed) + ": " + job.faults + "\n";
  for (std::size_t i = 0; i < violations.size() && i < 5; ++i) out += "  " + violations[i] + "\n";
  const bool whole = std::getenv("PAPILIO_SIM_SEED") != nullptr;
  if (whole) {
    for (const auto& line : job.world->lines()) out += line + "\n";
  } else {
    out += excerpt(job.world->lines());
  }
  return out + "replay: PAPILIO_SIM_SEED=" + std::to_string(seed) + " sim_test --gtest_filter='*" +
         kind.suite + "." + testOf(kind.places) + "'\n";
}

void add(Checker::Tally& sum, const Checker::Tally& one) {
  sum.rounds += one.rounds;
  sum.complete += one.complete;
  sum.degraded += one.degraded;
  sum.local += one.local;
  sum.errors += one.errors;
  sum.longest = std::max(sum.longest, one.longest);
  for (const auto& [key, count] : one.chunks) sum.chunks[key] += count;
  for (const auto& [key, count] : one.broadcasts) sum.broadcasts[key] += count;
  for (const auto& [key, count] : one.events) sum.events[key] += count;
  for (const auto& [key, count] : one.error_kinds) sum.error_kinds[key] += count;
}

void print(const Checker::Tally& tally, std::uint64_t first, std::uint64_t rounds,
           std::uint64_t jobs) {
  std::cout << rounds << " collectives in " << jobs << " jobs from seed " << first << ": "
            << tally.rounds << " returns, " << tally.complete << " complete, " << tally.degraded
            << " degraded, " << tally.local << " local, " << tally.errors << " errors; longest "
            << toSeconds(tally.longest) << " s\n";
  for (const auto& [source, count] : tally.chunks) {
    std::cout << "  ranges " << name(source) << ": " << count << "\n";
  }
  for (const auto& [source, count] : tally.broadcasts) {
    std::cout << "  broadcasts " << name(source) << ": " << count << "\n";
  }
  for (const auto& [kind, count] : tally.events) {
    std::cout << "  events " << name(kind) << ": " << count << "\n";
  }
  for (const auto& [kind, count] : tally.error_kinds) {
    std::cout << "  errors " << name(kind) << ": " << count << "\n";
  }
}

void holdTheInvariants(const Kind& suite, std::uint64_t usual) {
  const std::uint64_t only = fromEnvironment("PAPILIO_SIM_SEED", 0);
  const std::uint64_t wanted = fromEnvironment("PAPILIO_SIM_ROUNDS", usual);
  Checker::Tally tally;
  const std::uint64_t first = only != 0 ? only : fromEnvironment("PAPILIO_SIM_FIRST", kFirstSeed);
  std::uint64_t rounds = 0, jobs = 0, planned = 0, fired = 0, failed = 0;
  for (std::uint64_t seed = first; rounds < wanted; ++seed) {
    RandomJob job = suite.job(seed, false);
    job.world->run();
    rounds += job.rounds;
    ++jobs;
    planned += job.planned;
    fired += job.world->fired() + job.world->spared();
    add(tally, job.world->checker().tally());
    const auto& violations = job.world->checker().violations();
    if (!violations.empty()) {
      ++failed;
      std::cout << "FAILED seed " << seed << ": " << violations.front() << "\n";
    }
    if (only != 0 || (!violations.empty() && failed <= kExplained))
      std::cout << explain(seed, suite);
    if (only != 0) break;
  }
  print(tally, first, rounds, jobs);
  EXPECT_EQ(failed, 0u) << "jobs of " << jobs;
  if (only != 0) return;
  // The faults really happened, but an evicted rank meets no further ones.
  EXPECT_GE(fired * 2, planned);
  EXPECT_GE(rounds, wanted);
  EXPECT_GT(tally.chunks[fault::Source::redone], 0u);
  EXPECT_GT(tally.error_kinds[fault::ErrorKind::evicted], 0u);
}

TEST(RandomJobs, HoldTheInvariants) { holdTheInvariants(kJobs, 12'000); }
TEST(SlowSwarms, HoldTheInvariants) { holdTheInvariants(kSwarms, 12'000); }

TEST(SlowRandomJobs, OnSharedHostsToo) { holdTheInvariants(kSharedJobs, 8'000); }
TEST(SlowSwarms, OnSharedHostsToo) { holdTheInvariants(kSharedSwarms, 8'000); }

}  // namespace
}  // namespace papilio::sim
