// Sums that are scaled, bit for bit as if in float64, however they are computed.
#include "engine/kernels/float_sum.hpp"

#include <gtest/gtest.h>

#include <bit>
#include <cmath>
#include <limits>
#include <vector>

namespace papilio::engine {
namespace {

float scaled(float value, Factor factor) {
  return static_cast<float>(static_cast<double>(value) * (factor.times / factor.over));
}

// Index of the first element that is not value * factor; values.size() if all are.
std::size_t firstWrong(const std::vector<float>& values, Factor factor) {
  static std::vector<float> out;
  out.assign(values.size(), -1);
  const ReduceInput input{reinterpret_cast<const std::byte*>(values.data()), 1.0F};
  sumFloats({&input, 1}, values.size(), factor, reinterpret_cast<std::byte*>(out.data()));
  std::size_t at = 0;
  while (at < values.size() && std::bit_cast<std::uint32_t>(out[at]) ==
                                   std::bit_cast<std::uint32_t>(scaled(values[at], factor))) {
    ++at;
  }
  return at;
}

// All mantissas by all odd numbers of contributors: other exponents and even numbers differ by a
// power of two.
TEST(SlowFloatSum, DividesEveryMantissaByEveryNumberOfContributors) {
  constexpr std::uint32_t kBlock = 1 << 18, kMantissas = 1 << 23;
  std::vector<float> values(kBlock);
  for (std::uint32_t first = 0; first < kMantissas; first += kBlock) {
    for (std::uint32_t i = 0; i < kBlock; ++i) {
      values[i] = std::bit_cast<float>(0x3f800000U + first + i);
    }
    for (int k = 1; k < 256; k += 2) {
      const std::size_t wrong = firstWrong(values, {1, static_cast<double>(k)});
      ASSERT_EQ(wrong, kBlock) << values[wrong] << " / " << k;
    }
  }
}

// These are too small or too large for the quick scaling, zeros of both signs, or not finite.
TEST(FloatSum, ScalesWhatIsAtTheEndsOfTheRange) {
  using Limits = std::numeric_limits<float>;
  std::vector<float> values;
  for (const float sign : {1.0F, -1.0F}) {
    for (const float end : {0.0F, Limits::denorm_min(), Limits::min(), Limits::max()}) {
      for (const float times : {1.0F, 0.75F, 0.5F, 3.0F, 5.0F, 255.0F, 16777213.0F}) {
        values.push_back(sign * end * times);
      }
    }
  }
  for (const Factor factor : {Factor{4, 3}, Factor{1, 3}, Factor{8, 7}, Factor{256, 255},
                              Factor{1, 4}, Factor{3, 2}, Factor{4, 3.5}, Factor{1e-30, 1}}) {
    // Each by itself, so that none takes the others along; and all together.
    for (const float value : values) {
      ASSERT_EQ(firstWrong({value, 1.0F}, factor), 2U)
          << value << " * " << factor.times << " / " << factor.over;
    }
    ASSERT_EQ(firstWrong(values, factor), values.size()) << factor.times << " / " << factor.over;
  }
}

TEST(FloatSum, TellsOfWhatIsNotFinite) {
  for (const float odd :
       {std::numeric_limits<float>::quiet_NaN(), std::numeric_limits<float>::infinity(), 3e38F}) {
    for (const std::size_t at : {0U, 17U, 4999U}) {
      std::vector<float> values(5000, 1.0F);
      const ReduceInput inputs[] = {{reinterpret_cast<const std::byte*>(values.data()), 1.0F}};
      auto* out = reinterpret_cast<std::byte*>(values.data());
      ASSERT_FALSE(sumFloats(inputs, values.size(), {4, 4}, out));
      values[at] = odd;
      ASSERT_TRUE(sumFloats(inputs, values.size(), {4, 3}, out)) << odd << " at " << at;
      ASSERT_FALSE(std::isfinite(values[at]));
    }
  }
}

}  // namespace
}  // namespace papilio::engine
