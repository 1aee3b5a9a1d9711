#include "engine/fast_path/fast_path.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <random>

#include "engine/fast_path_ranks.hpp"

namespace papilio::engine::testing {
namespace {

TEST(FastPath, AllGetTheMeanInEverySizeAndType) {
  fault::GroupOptions options;
  for (const auto& [n, weight] : {std::pair{2U, 1.0F}, {3U, 0.3F}, {5U, 1.0F}}) {
    options.weight = weight;
    FastPathRanks ranks(n, options);
    Seq seq;
    for (const DType dtype : {DType::float32, DType::float64, DType::bfloat16}) {
      const std::uint64_t most = fastPathCapacity(n) / elementSize(dtype);
      for (const std::uint64_t numel : {1UL, 33UL, 16'385UL, most - 1, most}) {
        const RoundShape shape = tolerant(numel, dtype);
        auto tensors = fastPathInputs(n, shape, static_cast<unsigned>(++seq.value));
        const Bytes mean = meanOfAll(tensors, shape, weight);
        ASSERT_EQ(ranks.play(seq, shape, tensors), FastPathEnd::done);
        for (std::uint32_t r = 0; r < n; ++r) {
          ASSERT_TRUE(ranks[r].take());
          ASSERT_TRUE(tensors[r] == mean) << n << " ranks, " << describe(shape);
        }
      }
    }
  }
}

// A rank goes on to its next round as soon as it knows how one has ended, so some are far ahead of
// one that stands still between any two of its steps.
TEST(FastPath, EndsAlikeForAllWhoeverStandsStillOrGivesUp) {
  constexpr std::uint32_t kRanks = 3;
  constexpr std::uint64_t kRounds = 3000;
  std::vector<RoundShape> shapes;
  std::vector<std::vector<Bytes>> inputs;
  std::vector<Bytes> means;
  for (const std::uint64_t numel : {5U, 5U, 25'000U, 700U, 25'000U, 17'000U, 5U}) {
    shapes.push_back(tolerant(numel));
    inputs.push_back(fastPathInputs(kRanks, shapes.back(), static_cast<unsigned>(shapes.size())));
    means.push_back(meanOfAll(inputs.back(), shapes.back()));
  }
  FastPathRanks ranks(kRanks);
  struct Place {
    std::uint64_t seq = 1;
    bool posted = false;
    Bytes tensor;
    int still = 0;  // for so many turns
  };
  std::array<Place, kRanks> places;
  std::map<std::uint64_t, FastPathEnd> ends;
  std::mt19937 chance(1);
  int too_late = 0;  // given up when it was done
  while (std::ranges::any_of(places, [](const Place& p) { return p.seq <= kRounds; })) {
    const std::uint32_t r = chance() % kRanks;
    Place& at = places[r];
    if (at.seq > kRounds || --at.still > 0) continue;
    if (chance() % 100 == 0) at.still = static_cast<int>(chance() % 100);
    const std::size_t kind = at.seq % shapes.size();
    FastPathEnd end = FastPathEnd::open;
    if (!at.posted) {
      at.tensor = inputs[kind][r];
      if (chance() % 30 == 0) {
        ranks[r].callOff(Seq{at.seq});
        end = FastPathEnd::off;
      } else {
        ranks[r].post(Seq{at.seq}, shapes[kind], at.tensor.data());
        at.posted = true;
      }
    } else if (chance() % 30 == 0) {
      ranks[r].giveUp();
      end = ranks[r].end();
      ASSERT_NE(end, FastPathEnd::open);
      too_late += end == FastPathEnd::done ? 1 : 0;
    } else if (!ranks[r].step()) {
      end = ranks[r].end();
    }
    if (end == FastPathEnd::open) continue;
    ASSERT_EQ(ends.emplace(at.seq, end).first->second, end) << "round " << at.seq;
    ASSERT_TRUE(end == FastPathEnd::off || ranks[r].take());
    ASSERT_TRUE(at.tensor == (end == FastPathEnd::done ? means[kind] : inputs[kind][r]));
    ++at.seq;
    at.posted = false;
  }
  const auto done =
      std::ranges::count_if(ends, [](const auto& e) { return e.second == FastPathEnd::done; });
  EXPECT_GT(done, kRounds / 5);
  EXPECT_LT(done, kRounds * 4 / 5);
  EXPECT_GT(too_late, 10);
}

TEST(FastPath, NobodyWaitsLongForARankThatDiedAtAnyStep) {
  const RoundShape shape = tolerant(10'000, DType::float64);  // two chunks, and not pairwise
  const auto inputs = fastPathInputs(2, shape, 1);
  std::map<FastPathEnd, int> seen;
  for (int steps = -1; steps < 7; ++steps) {
    FastPathRanks ranks(2);
    auto tensors = inputs;
    ranks[0].post(Seq{1}, shape, tensors[0].data());
    if (steps >= 0) ranks[1].post(Seq{1}, shape, tensors[1].data());
    for (int k = 0; k < steps; ++k) ranks[1].step();
    const FastPathEnd end = ranks[0].await();
    ++seen[end];
    ASSERT_TRUE(end == FastPathEnd::off || ranks[0].take());
    EXPECT_TRUE(tensors[0] == (end == FastPathEnd::done ? meanOfAll(inputs, shape) : inputs[0]));
  }
  EXPECT_EQ(seen[FastPathEnd::off], 3);  // before it posted, and with either part in hand
}

TEST(FastPath, IsOffWhereRanksDifferInAnything) {
  const RoundShape shape = tolerant(100);
  std::vector others(5, shape);
  others[0].numel = 99;
  others[1].op = ReduceOp::sum;
  others[2].dtype = DType::int32;
  others[3].fingerprint = 5;
  others[4].strict = true;
  auto tensors = fastPathInputs(2, shape, 1);
  FastPathRanks ranks(2);
  Seq seq;
  for (const RoundShape& other : others) {
    ranks[0].post(Seq{++seq.value}, shape, tensors[0].data());
    ranks[1].post(seq, other, tensors[1].data());
    EXPECT_EQ(ranks.finish(), FastPathEnd::off) << describe(other);
  }
  EXPECT_EQ(ranks.play(Seq{++seq.value}, shape, tensors), FastPathEnd::done);
  for (const fault::GroupOptions& options :
       {fault::GroupOptions{.weight = 2}, {.nonfinite = fault::NonFinite::drop}}) {
    FastPathRanks unequal(2);
    unequal.join(1, 2, options);
    EXPECT_EQ(unequal.play(Seq{1}, shape, tensors), FastPathEnd::off);
  }
}

TEST(FastPath, LeavesANanThatMayBeDroppedToAnOrdinaryRound) {
  const RoundShape shape = tolerant(100);
  auto tensors = fastPathInputs(3, shape, 1);
  storeFloating(shape.dtype, tensors[1].data(), 50, std::nan(""));
  EXPECT_EQ(FastPathRanks(3).play(Seq{1}, shape, tensors), FastPathEnd::done);
  EXPECT_EQ(FastPathRanks(3, {.nonfinite = fault::NonFinite::drop}).play(Seq{1}, shape, tensors),
            FastPathEnd::off);
}

TEST(FastPath, DamagedDataCallsItOff) {
  for (const ReduceOp op : {ReduceOp::avg, ReduceOp::max}) {
    const RoundShape shape = tolerant(10'000, DType::float64, op);
    auto tensors = fastPathInputs(2, shape, 1);
    FastPathRanks ranks(2);
    for (std::uint32_t r = 0; r < 2; ++r) ranks[r].post(Seq{1}, shape, tensors[r].data());
    ranks.damage(std::span(tensors[1]).last(64));
    EXPECT_EQ(ranks.finish(), FastPathEnd::off);
  }
}

// Rank 0 makes all parts here.
TEST(FastPath, WhatTheReducerHasPostedIsNotInItsSum) {
  const RoundShape shape = tolerant(10'000, DType::float64);
  auto tensors = fastPathInputs(2, shape, 1);
  const Bytes mean = meanOfAll(tensors, shape);
  FastPathRanks ranks(2);
  for (std::uint32_t r = 0; r < 2; ++r) ranks[r].post(Seq{1}, shape, tensors[r].data());
  ranks.damage(std::span(tensors[0]).last(64));
  ASSERT_EQ(ranks.finish(), FastPathEnd::done);
  for (std::uint32_t r = 0; r < 2; ++r) {
    ASSERT_TRUE(ranks[r].take());
    EXPECT_TRUE(tensors[r] == mean);
  }
}

TEST(FastPath, ADamagedResultIsMadeAgainThoughOthersHaveGoneOn) {
  const RoundShape shape = tolerant(20'000);
  const auto inputs = fastPathInputs(3, shape, 1);
  const Bytes mean = meanOfAll(inputs, shape);
  auto tensors = inputs;
  FastPathRanks ranks(3);
  ASSERT_EQ(ranks.play(Seq{1}, shape, tensors), FastPathEnd::done);
  ASSERT_TRUE(ranks[0].take());
  Bytes next = fastPathInputs(1, shape, 2)[0];
  ranks[0].post(Seq{2}, shape, next.data());
  ranks.damage(std::span(mean).last(64));
  EXPECT_TRUE(ranks[1].take());
  EXPECT_TRUE(tensors[1] == mean);
  ranks.damage(std::span(inputs[0]).last(64));
  EXPECT_FALSE(ranks[2].take());
  EXPECT_TRUE(tensors[2] == inputs[2]);
}

TEST(FastPath, NeedsAllAndTheRightMemory) {
  FastPathRanks ranks(2);
  EXPECT_THROW(ranks.join(1, 2, {}, 8), std::runtime_error);
  EXPECT_TRUE(ranks[0].allHaveIt());
  ranks[1].leave();
  EXPECT_FALSE(ranks[0].allHaveIt());
}

}  // namespace
}  // namespace papilio::engine::testing
