// Whole attempts on simulated ranks, with and without faults. A failure prints its seed.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <set>

#include "slices/simulation.hpp"

namespace papilio::slices::testing {
namespace {

using State = Simulation::State;
using Outcomes = std::vector<Simulation::Outcome>;

std::vector<NodeSizes> smallClusters() { return {{1, 1}, {2, 2}, {2, 1, 1}, {1, 8}, {3, 2, 3}}; }
std::vector<NodeSizes> largeClusters() {
  return {{8, 7}, {3, 5, 7}, {8, 8, 8, 8}, NodeSizes(40, 1)};
}

// Some sizes leave slices and pieces empty, and others reuse each slot many times.
std::vector<Call> randomCalls(std::mt19937_64& random, std::uint64_t least = 1) {
  constexpr std::uint64_t kSpans[] = {1, 70, 600, 6000, 6000};
  std::vector<Call> calls(random() % fault::kMaxBatch + 1);
  for (Call& call : calls) {
    const std::uint64_t span = kSpans[random() % std::size(kSpans)];
    call.dtype = kFloatingTypes[random() % std::size(kFloatingTypes)];
    call.numel = least + random() % span;
    call.op = random() % 2 == 0 ? ReduceOp::avg : ReduceOp::sum;
  }
  return calls;
}

// A simulation, and the random numbers from which a test draws its batches and faults.
struct Scenario {
  Scenario(const NodeSizes& sizes, std::uint64_t seed)
      : random(seed),
        stripe_bytes(kAlignment * sizeof(double) << random() % 4),
        simulation(sizes, seed, stripe_bytes) {}

  Workload& prepare(std::vector<Call> calls, Values values) {
    return workload.emplace(simulation.cluster, std::move(calls), values, random());
  }

  fault::AttemptDecision runAndJudge(bool drops_nonfinite = false) {
    outcomes = simulation.run({&*workload});
    return judgeBatch(0, drops_nonfinite);
  }

  fault::AttemptDecision judgeBatch(std::size_t index, bool drops_nonfinite = false) const {
    std::vector<Totals> totals;
    for (const auto& outcome : outcomes) {
      if (outcome.state != State::finished) throw std::logic_error("a rank has not finished");
      totals.push_back(outcome.batches[index].totals);
    }
    return judge(simulation.cluster, totals, drops_nonfinite);
  }

  ContributorSet nodeOf(Rank rank) const {
    const Plan plan(simulation.cluster.nodes, rank);
    return plan.nodes()[plan.node()].ranks;
  }

  std::mt19937_64 random;
  const std::uint64_t stripe_bytes;
  Simulation simulation;
  std::optional<Workload> workload;
  Outcomes outcomes;
};

void forEachSeed(const std::vector<NodeSizes>& clusters, std::uint64_t seeds,
                 const std::function<void(const NodeSizes&, std::uint64_t)>& test) {
  std::uint64_t seed = 0;
  for (const NodeSizes& sizes : clusters) {
    for (const std::uint64_t end = seed + seeds; seed < end; ++seed) {
      SCOPED_TRACE(::testing::PrintToString(sizes) + ", seed " + std::to_string(seed));
      ASSERT_NO_THROW(test(sizes, seed));
      if (::testing::Test::HasFailure()) return;
    }
  }
}

// Each element reaches its averaging rank from every other node, and returns to each.
void expectButterflyTraffic(const Scenario& scenario) {
  const Cluster& cluster = scenario.simulation.cluster;
  const std::uint64_t nodes = cluster.nodes.size();
  std::uint64_t expected = 0;
  for (const Call& call : scenario.workload->calls()) {
    expected += 2 * (nodes - 1) * Plan::alignedSize(call.numel) * elementSize(call.dtype);
  }
  Traffic total;
  for (const Rank rank : cluster.ranks) {
    const Plan plan(cluster.nodes, rank);
    std::uint64_t most = 0;
    for (const Call& call : scenario.workload->calls()) {
      const std::uint64_t element = elementSize(call.dtype);
      const std::uint64_t stripes =
          plan.stripes(call.numel, scenario.stripe_bytes / element).size();
      const std::uint64_t rounding = (nodes - 2) * stripes * kAlignment;
      most +=
          2 * (nodes - 1) * plan.slice(call.numel).size() * element / nodes + rounding * element;
    }
    const Traffic& traffic = scenario.outcomes[rank.value].batches.front().traffic;
    EXPECT_LE(traffic.sent, most) << "rank " << rank.value;
    total.sent += traffic.sent;
    total.received += traffic.received;
  }
  EXPECT_EQ(total.sent, expected);
  EXPECT_EQ(total.received, expected);
}

// The second batch finds the slabs, the counters and the barrier as the first has left them.
void averageTwoBatches(const NodeSizes& sizes, std::uint64_t seed, Values values) {
  Scenario scenario(sizes, seed);
  std::vector<std::uint64_t> sent(scenario.simulation.cluster.ranks.size());
  for (int batch = 0; batch < 2; ++batch) {
    const Workload& workload = scenario.prepare(randomCalls(scenario.random), values);
    EXPECT_TRUE(scenario.runAndJudge().accepted);
    EXPECT_EQ(workload.findUnequalResult(), "");
    EXPECT_EQ(workload.findWrongResult(), "");
    expectButterflyTraffic(scenario);
    for (const Rank rank : scenario.simulation.cluster.ranks) {
      sent[rank.value] += scenario.outcomes[rank.value].batches.front().traffic.sent;
      EXPECT_EQ(scenario.simulation.fabric.bytesSentBy(rank), sent[rank.value]);
    }
  }
}

void averageIntegers(const NodeSizes& sizes, std::uint64_t seed) {
  averageTwoBatches(sizes, seed, Values::integers);
}

TEST(Attempt, AllRanksGetTheExactAverage) {
  forEachSeed(smallClusters(), 12, averageIntegers);
  forEachSeed(largeClusters(), 2, averageIntegers);
}

TEST(SlowAttempt, AllRanksGetTheExactAverage) {
  forEachSeed(smallClusters(), 100, averageIntegers);
  forEachSeed(largeClusters(), 12, averageIntegers);
}

TEST(Attempt, NodesOfOneRankGetTheBitsOfTheCpu) {
  forEachSeed({{1, 1}, {1, 1, 1}, NodeSizes(9, 1)}, 6, [](const auto& sizes, std::uint64_t seed) {
    averageTwoBatches(sizes, seed, seed % 2 == 0 ? Values::random : Values::special);
  });
}

// Alignment makes the contributions to the first pieces larger than their share of a full stripe.
TEST(SlowAttempt, FullStripesFitTheirSlots) {
  Simulation simulation(NodeSizes(3, 1), 1, kStripeBytes);
  const std::uint64_t numel = (kSlots + 1) * kStripeBytes / sizeof(double);
  Workload workload(simulation.cluster, {{DType::float64, numel}}, Values::random, 1);
  EXPECT_THAT(simulation.run({&workload}),
              ::testing::Each(::testing::Field(&Simulation::Outcome::state, State::finished)));
  EXPECT_EQ(workload.findWrongResult(), "");
}

// One piece of one batch is corrupted, which must show in the totals of no other.
TEST(Pipeline, BatchesOverlapAndKeepTheirOwnTotals) {
  constexpr std::size_t kBatches = 4;
  std::size_t overlaps = 0;
  forEachSeed(smallClusters(), 8, [&](const NodeSizes& sizes, std::uint64_t seed) {
    Scenario scenario(sizes, seed);
    Cluster& cluster = scenario.simulation.cluster;
    std::deque<Workload> workloads;
    std::vector<Workload*> batches;
    while (batches.size() < kBatches) {
      batches.push_back(&workloads.emplace_back(cluster, randomCalls(scenario.random),
                                                Values::integers, scenario.random()));
    }
    const std::uint64_t spoiled = scenario.random() % 8;
    std::uint64_t pieces = 0;
    scenario.simulation.fabric.tamper = [&](Channel, std::span<std::byte> piece, auto) {
      if (pieces++ == spoiled) piece.front() ^= std::byte{1};
    };
    scenario.outcomes = scenario.simulation.run(batches);
    std::size_t rejected = 0;
    for (std::size_t index = 0; index < kBatches; ++index) {
      const bool accepted = scenario.judgeBatch(index).accepted;
      rejected += accepted ? 0 : 1;
      EXPECT_EQ(accepted ? batches[index]->findWrongResult() : "", "");
    }
    EXPECT_EQ(rejected, 1U);
    for (const Rank rank : cluster.ranks) {
      EXPECT_EQ(cluster.launches[rank.value], cluster.launches.front());
    }
    overlaps += std::ranges::count(scenario.outcomes, true, &Simulation::Outcome::overlapped);
  });
  EXPECT_GT(overlaps, 40U);
}

TEST(Attempt, CorrectSumsAreAlwaysPlausible) {
  using enum Values;
  for (const Values values : {random, special, cancelling, subnormal, overflowing}) {
    SCOPED_TRACE(static_cast<int>(values));
    forEachSeed({{2, 3}, {8, 2}}, 6, [&](const NodeSizes& sizes, std::uint64_t seed) {
      Scenario scenario(sizes, seed);
      // Rounding errors cannot cancel each other in a batch of one element.
      const std::vector<Call> single{{kFloatingTypes[seed % 4], 1}};
      for (const std::vector<Call>& calls : {single, single, randomCalls(scenario.random)}) {
        scenario.prepare(calls, values).flushes_subnormals = seed % 2 == 0;
        EXPECT_TRUE(scenario.runAndJudge().accepted);
        EXPECT_EQ(scenario.workload->findUnequalResult(), "");
      }
    });
  }
}

TEST(Attempt, NonfiniteResultsAreRejectedOnRequestAndBlameNobody) {
  forEachSeed({{1, 1}, {2, 3}}, 4, [](const NodeSizes& sizes, std::uint64_t seed) {
    Scenario scenario(sizes, seed);
    scenario.prepare({{kFloatingTypes[seed % 4], 500}}, Values::special);
    const fault::AttemptDecision decision = scenario.runAndJudge(true);
    EXPECT_FALSE(decision.accepted || decision.route_is_corrupt);
    EXPECT_TRUE(decision.nccl_is_corrupt.empty());
    scenario.prepare({{kFloatingTypes[seed % 4], 500}}, Values::random);
    EXPECT_TRUE(scenario.runAndJudge(true).accepted);
  });
}

using Piece = std::span<std::byte>;
using Spoil = std::function<void(Scenario&, Piece piece, const Bytes& before, const Bytes& other)>;

// Spoils one piece in each channel in turn. `other` is the piece that has arrived before it.
void expectRouteIsBlamed(const Spoil& spoil) {
  forEachSeed(smallClusters(), 6, [&](const NodeSizes& sizes, std::uint64_t seed) {
    Scenario scenario(sizes, seed);
    const Channel spoiled = seed % 2 == 0 ? Channel::contributions : Channel::results;
    std::uint64_t spared = scenario.random() % 8;
    bool fired = false;
    Bytes other;
    scenario.simulation.fabric.tamper = [&](Channel channel, Piece piece, auto before) {
      if (fired || channel != spoiled) return;
      const Bytes intact(piece.begin(), piece.end());
      if (spared == 0) spoil(scenario, piece, {before.begin(), before.end()}, other);
      if (spared != 0) --spared;
      fired = !std::ranges::equal(piece, intact);
      other = intact;
    };
    scenario.prepare(randomCalls(scenario.random, 6 * scenario.stripe_bytes / 2), Values::random);
    const fault::AttemptDecision decision = scenario.runAndJudge();
    ASSERT_TRUE(fired);
    EXPECT_FALSE(decision.accepted);
    EXPECT_TRUE(decision.route_is_corrupt);
    EXPECT_TRUE(decision.nccl_is_corrupt.empty());
  });
}

void flipAnyBit(Piece bytes, std::mt19937_64& random) {
  const std::size_t index = random() % bytes.size();
  bytes[index] ^= std::byte{1} << random() % 8;
}

TEST(Attempt, AFlippedBitInAPieceBlamesTheRoute) {
  expectRouteIsBlamed([](Scenario& scenario, Piece piece, const Bytes&, const Bytes&) {
    flipAnyBit(piece, scenario.random);
  });
}

TEST(Attempt, AStalePieceBlamesTheRoute) {
  expectRouteIsBlamed([](Scenario&, Piece piece, const Bytes& before, const Bytes&) {
    std::ranges::copy(before, piece.begin());
  });
}

TEST(Attempt, AnotherPieceBlamesTheRoute) {
  expectRouteIsBlamed([](Scenario&, Piece piece, const Bytes&, const Bytes& other) {
    std::copy_n(other.begin(), std::min(other.size(), piece.size()), piece.begin());
  });
}

TEST(Attempt, SwappedPartsOfAPieceBlameTheRoute) {
  expectRouteIsBlamed([](Scenario&, Piece piece, const Bytes&, const Bytes&) {
    std::ranges::swap_ranges(piece.first(piece.size() / 2), piece.last(piece.size() / 2));
  });
}

// Spoils the first output of that collective on a random rank.
void expectNcclIsBlamed(Workload::Tamper Workload::* collective,
                        const std::function<void(Scenario&, const Elements&)>& spoil) {
  forEachSeed({{2, 2}, {3, 2, 3}, {8, 7}}, 4, [&](const NodeSizes& sizes, std::uint64_t seed) {
    Scenario scenario(sizes, seed);
    const auto& ranks = scenario.simulation.cluster.ranks;
    const Rank victim = ranks[scenario.random() % ranks.size()];
    bool fired = false;
    Workload& workload = scenario.prepare(randomCalls(scenario.random, 4000), Values::random);
    workload.*collective = [&](Rank rank, const Elements& output) {
      if (rank == victim && !std::exchange(fired, true)) spoil(scenario, output);
    };
    const fault::AttemptDecision decision = scenario.runAndJudge();
    ASSERT_TRUE(fired);
    EXPECT_FALSE(decision.accepted);
    EXPECT_FALSE(decision.route_is_corrupt);
    EXPECT_EQ(decision.nccl_is_corrupt, scenario.nodeOf(victim));
  });
}

Piece bytesOf(const Elements& elements) {
  return {elements.data, elements.range.size() * elementSize(elements.dtype)};
}

TEST(Attempt, AFlippedExponentInASumBlamesNccl) {
  expectNcclIsBlamed(&Workload::tamper_with_sum, [](Scenario& scenario, const Elements& sum) {
    const std::uint64_t index = scenario.random() % sum.range.size();
    sum.data[(index + 1) * elementSize(sum.dtype) - 1] ^= std::byte{0x40};
  });
}

TEST(Attempt, AZeroedRangeInASumBlamesNccl) {
  expectNcclIsBlamed(&Workload::tamper_with_sum, [](Scenario&, const Elements& sum) {
    std::ranges::fill(bytesOf(sum), std::byte{0});
  });
}

TEST(Attempt, AFlippedBitInAnAllGatherBlamesNccl) {
  expectNcclIsBlamed(&Workload::tamper_with_gather, [](Scenario& scenario, const Elements& whole) {
    flipAnyBit(bytesOf(whole), scenario.random);
  });
}

// Lets a rank give up at a random moment in two batches, and returns how often it has launched.
std::size_t giveUp(const NodeSizes& sizes, std::uint64_t seed, bool freezes_network) {
  const auto run = [](Scenario& scenario, std::optional<Simulation::Resignation> resignation) {
    Cluster& cluster = scenario.simulation.cluster;
    Workload first(cluster, {{DType::float32, 700}, {DType::bfloat16, 130}}, Values::integers, 1);
    Workload second(cluster, {{DType::float64, 900}, {DType::float16, 1}}, Values::integers, 2);
    return scenario.simulation.run({&first, &second}, resignation);
  };
  Scenario undisturbed(sizes, seed);
  Scenario scenario(sizes, seed);
  const Cluster& cluster = scenario.simulation.cluster;
  const Rank quitter = cluster.ranks[scenario.random() % cluster.ranks.size()];
  const std::size_t moves = scenario.random() % run(undisturbed, {})[quitter.value].moves;

  const Outcomes outcomes = run(scenario, {{quitter, moves, freezes_network}});
  EXPECT_EQ(outcomes[quitter.value].state, State::gave_up);
  for (const Rank rank : freezes_network ? scenario.nodeOf(quitter).ranks() : cluster.ranks) {
    EXPECT_THAT(outcomes[rank.value].state, ::testing::AnyOf(State::gave_up, State::finished))
        << "rank " << rank.value;
    EXPECT_EQ(cluster.launches[rank.value].size(),
              cluster.launches[lowest(scenario.nodeOf(rank), rank).value].size())
        << "rank " << rank.value;
  }
  return cluster.launches[quitter.value].size();
}

void giveUpAtAllStages(std::uint64_t seeds, bool freezes_network) {
  std::set<std::size_t> launched;
  forEachSeed({{2, 2}, {3, 1}, {4, 3}}, seeds, [&](const NodeSizes& sizes, std::uint64_t seed) {
    launched.insert(giveUp(sizes, seed, freezes_network));
  });
  if (!::testing::Test::HasFailure()) {
    EXPECT_THAT(launched, ::testing::ElementsAre(0, 1, 2, 3, 4, 5, 6));
  }
}

TEST(Attempt, SiblingsLaunchEquallyManyCollectivesWhenARankGivesUp) {
  giveUpAtAllStages(40, false);
}

// A rank waits only briefly for its siblings, so their answer must not depend on their peers.
TEST(Attempt, SiblingsFollowARankThatGivesUpWithoutTheNetwork) { giveUpAtAllStages(40, true); }

TEST(SlowAttempt, SiblingsLaunchEquallyManyCollectivesWhenARankGivesUp) {
  giveUpAtAllStages(100, false);
  giveUpAtAllStages(100, true);
}

}  // namespace
}  // namespace papilio::slices::testing
