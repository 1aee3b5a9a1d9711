#include "engine/kernels/pieces.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <random>
#include <vector>

namespace papilio::engine {
namespace {

constexpr std::uint64_t kPieceLength = kPieceBytes / sizeof(float);

std::byte* bytesIn(std::vector<float>& values) {
  return reinterpret_cast<std::byte*>(values.data());
}

// Each buffer has its exact size, so that a sanitizer notices any access beyond it.
class PiecesOfLength : public ::testing::TestWithParam<std::uint64_t> {
 protected:
  static std::vector<PieceFormat> formats() {
    std::vector<PieceFormat> all{{DType::float32, Codec::raw, true}};
    for (const Codec codec :
         {Codec::raw, Codec::bf16, Codec::fp16, Codec::int8, Codec::int4, Codec::int2}) {
      all.push_back({DType::float32, codec});
    }
    return all;
  }
  std::vector<float> normalValues() {
    std::vector<float> values(GetParam());
    for (float& value : values) value = std::normal_distribution<float>()(random_);
    return values;
  }
  std::mt19937 random_{1};  // NOLINT(bugprone-random-generator-seed)
};
INSTANTIATE_TEST_SUITE_P(Lengths, PiecesOfLength,
                         ::testing::Values(1, 255, 257, 1031, 2049, kPieceLength + 3,
                                           kPieceLength + 1001));

TEST_P(PiecesOfLength, EachPassSeesTheDecodedValues) {
  const std::uint64_t n = GetParam();
  for (const PieceFormat& format : formats()) {
    std::vector<float> values = normalValues();
    std::vector<BFloat16> residual(n);
    std::vector<std::byte> coded(format.bytes(n));
    encodePieces(format, bytesIn(values), n, {7, residual.data()}, coded.data());
    encodePieces(format, bytesIn(values), n, {7}, coded.data());
    const Pieces pieces{format, coded.data(), n};
    std::vector<float> decoded(n);
    decodePieces(pieces, bytesIn(decoded));

    constexpr std::uint64_t kStart = 10;
    const auto middle = static_cast<std::int64_t>(kStart + n / 2);
    const std::vector<std::int64_t> ends{3, middle, middle, static_cast<std::int64_t>(kStart + n)};
    const std::vector<double> limits{0, 0.5, 0, 1.5};
    std::vector<float> sums = values;
    addPieces(pieces, 2, {kStart, ends, limits}, bytesIn(sums));

    double squares = 0;
    double product = 0;
    double largest = 0;
    for (std::uint64_t i = 0; i < n; ++i) {
      squares += decoded[i] * decoded[i];
      product += decoded[i] * values[i];
      largest = std::max<double>(largest, std::abs(decoded[i]));
      const float limit = i < n / 2 ? 0.5F : 1.5F;
      ASSERT_EQ(sums[i], values[i] + 2 * std::clamp(decoded[i], -limit, limit)) << i;
    }
    EXPECT_NEAR(sumOfSquares(pieces), squares, 1e-5 * squares);
    EXPECT_NEAR(innerProduct(pieces, bytesIn(values)), product, 1e-5 * squares);
    EXPECT_GT(product, 0.3 * squares);
    EXPECT_EQ(largestMagnitude(pieces), largest);
  }
}

TEST_P(PiecesOfLength, AnyBytesDecodeAndTheirNormRevealsWhatIsNotFinite) {
  for (const PieceFormat& format : formats()) {
    std::vector<std::byte> coded(format.bytes(GetParam()));
    for (std::byte& byte : coded) byte = static_cast<std::byte>(random_());
    const Pieces pieces{format, coded.data(), GetParam()};
    std::vector<float> decoded(GetParam());
    decodePieces(pieces, bytesIn(decoded));
    const bool is_finite = std::ranges::all_of(decoded, [](float x) { return std::isfinite(x); });
    EXPECT_TRUE(is_finite || !std::isfinite(sumOfSquares(pieces)));
  }
}

}  // namespace
}  // namespace papilio::engine
