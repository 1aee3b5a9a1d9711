// Telemetry about gradients that are finite and still odd.
#include "engine/validation/norms.hpp"

#include <gtest/gtest.h>

#include <array>

namespace papilio::engine {
namespace {

class NormsTest : public ::testing::Test {
 protected:
  // One sample in which each rank's elements are all that number.
  std::optional<Rank> add(const std::array<float, 4>& values) {
    std::vector<std::vector<float>> tensors;
    std::vector<Norms::Sample> samples;
    for (const float value : values) tensors.emplace_back(1000, value);
    for (std::uint32_t r = 0; r < 4; ++r) {
      samples.push_back({Rank{r}, reinterpret_cast<const std::byte*>(tensors[r].data())});
    }
    return norms_.add(DType::float32, 1000, samples);
  }
  Norms norms_{4};
};

TEST_F(NormsTest, AnOutlierIsNamedOnceWhenItIsSure) {
  EXPECT_EQ(norms_.of(Rank{2}), 0.0);
  for (int k = 0; k < 3; ++k) EXPECT_EQ(add({1, 2, 40, 2}), std::nullopt);
  EXPECT_EQ(add({1, 2, 40, 2}), Rank{2});
  EXPECT_EQ(add({1, 2, 40, 2}), std::nullopt) << "said before";
  EXPECT_DOUBLE_EQ(norms_.of(Rank{2}), 20.0);
  EXPECT_DOUBLE_EQ(norms_.of(Rank{0}), 0.5);
  while (norms_.of(Rank{2}) > Norms::kFar) EXPECT_EQ(add({1, 2, 2, 2}), std::nullopt);
  for (int k = 0; k < 40; ++k) add({1, 2, 2, 2});
  for (int k = 0; k < 40 && norms_.of(Rank{2}) <= Norms::kFar; ++k) {
    const auto odd = add({1, 2, 40, 2});
    EXPECT_EQ(odd.has_value(), norms_.of(Rank{2}) > Norms::kFar) << "another incident";
  }
}

TEST_F(NormsTest, WhatSaysNothingIsLeftOut) {
  add({1, 0, 0, 0});  // the median is nothing
  EXPECT_EQ(norms_.of(Rank{0}), 0.0);
  const float inf = std::numeric_limits<float>::infinity();
  add({1, 1, inf, 1});
  EXPECT_EQ(norms_.of(Rank{2}), 0.0);
  EXPECT_EQ(norms_.of(Rank{0}), 1.0);
}

}  // namespace
}  // namespace papilio::engine
