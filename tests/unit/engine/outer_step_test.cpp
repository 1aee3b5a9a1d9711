#include "engine/kernels/outer_step.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <random>
#include <vector>

#include "engine/kernels/half.hpp"

namespace papilio::engine {
namespace {

// The product or sum of two floats is rounded once if it is computed as a double first.
float times(double a, double b) { return static_cast<float>(a * b); }
float plus(double a, double b) { return static_cast<float>(a + b); }

struct OuterState {
  explicit OuterState(std::uint64_t n) : buffer(n), weights(n), momentum(n), base(n) {
    std::mt19937 random(static_cast<unsigned>(n));
    std::normal_distribution<float> normal;
    for (std::uint64_t i = 0; i < n; ++i) {
      buffer[i] = normal(random);
      weights[i] = normal(random);
      momentum[i] = normal(random);
      fromFloat(normal(random), base[i]);
    }
  }
  OuterArrays arrays() {
    const auto bytes = [](auto& values) { return reinterpret_cast<std::byte*>(values.data()); };
    return {DType::float32, DType::bfloat16, buffer.size(),  bytes(buffer),
            bytes(base),    bytes(weights),  bytes(momentum)};
  }
  std::vector<float> buffer, weights, momentum;
  std::vector<BFloat16> base;
};

class OuterStepOf : public ::testing::TestWithParam<std::uint64_t> {};
INSTANTIATE_TEST_SUITE_P(Lengths, OuterStepOf, ::testing::Values(1, 31, 32, 1023, 1024, 2500));

TEST_P(OuterStepOf, ProgressIsTheDifferenceFromTheBase) {
  const OuterState old(GetParam());
  OuterState now = old;
  const double squares = takeProgress(now.arrays());
  double expected = 0;
  for (std::uint64_t i = 0; i < GetParam(); ++i) {
    ASSERT_EQ(now.buffer[i], plus(old.buffer[i], -toFloat(old.base[i])));
    ASSERT_NEAR(toFloat(now.base[i]), old.buffer[i], std::abs(old.buffer[i]) / 256);
    expected += std::pow(static_cast<double>(now.buffer[i]), 2);
  }
  EXPECT_NEAR(squares, expected, expected * 1e-12);
}

TEST(OuterDigest, AddsUpOverRangesAndNoticesEachTile) {
  OuterState state(3 * kDigestTile + 5);
  const std::uint32_t whole = applyMean(state.arrays(), {true, 0.3, 0.6}, 0);
  OuterArrays head = state.arrays();
  OuterArrays tail = head;
  head.numel = kDigestTile;
  tail.numel -= kDigestTile;
  tail.weights += kDigestTile * sizeof(float);
  tail.momentum += kDigestTile * sizeof(float);
  EXPECT_EQ(whole, outerDigest(head, 0) + outerDigest(tail, kDigestTile));
  state.momentum.back() += 1;
  const std::uint32_t changed = outerDigest(state.arrays(), 0);
  EXPECT_NE(whole, changed);
  for (std::vector<float>* values : {&state.weights, &state.momentum}) {
    std::swap_ranges(values->begin(), values->begin() + kDigestTile, values->begin() + kDigestTile);
  }
  EXPECT_NE(changed, outerDigest(state.arrays(), 0));
}

TEST_P(OuterStepOf, LookingAheadRoundsEachOperationOnce) {
  const OuterState old(GetParam());
  OuterState now = old;
  applyMean(now.arrays(), {true, 0.3, 0.6}, 0);
  for (std::uint64_t i = 0; i < GetParam(); ++i) {
    const float used = times(0.3F, old.momentum[i]);
    const float update = plus(used, old.buffer[i]);
    ASSERT_EQ(now.weights[i], plus(old.weights[i], update));
    ASSERT_EQ(now.momentum[i], plus(plus(old.momentum[i], -used), times(0.6F, update)));
    const float start = plus(now.weights[i], now.momentum[i]);
    ASSERT_EQ(now.buffer[i], plus(start, -toFloat(old.base[i])));
    ASSERT_NEAR(toFloat(now.base[i]), start, std::abs(start) / 256);
  }
}

TEST_P(OuterStepOf, NesterovRoundsEachOperationOnce) {
  const OuterState old(GetParam());
  OuterState now = old;
  applyMean(now.arrays(), {false, 0.7, 0.9}, 0);
  for (std::uint64_t i = 0; i < GetParam(); ++i) {
    ASSERT_EQ(now.momentum[i], plus(times(0.9F, old.momentum[i]), old.buffer[i]));
    const float update = plus(old.buffer[i], times(0.9F, now.momentum[i]));
    ASSERT_EQ(now.weights[i], plus(old.weights[i], times(0.7F, update)));
    ASSERT_EQ(now.buffer[i], plus(now.weights[i], -toFloat(old.base[i])));
  }
}

TEST_P(OuterStepOf, TheNormShowsANanAndOnlyThat) {
  OuterState state(GetParam());
  state.buffer.back() = std::numeric_limits<float>::max();
  EXPECT_TRUE(std::isfinite(scaleBuffer(state.arrays(), 1)));
  state.buffer.back() = std::numeric_limits<float>::quiet_NaN();
  EXPECT_FALSE(std::isfinite(scaleBuffer(state.arrays(), 1)));
  EXPECT_EQ(scaleBuffer(state.arrays(), 0), 0);
  EXPECT_EQ(state.buffer, std::vector<float>(GetParam()));
}

}  // namespace
}  // namespace papilio::engine
