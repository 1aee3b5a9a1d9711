#include "engine/validation/clipping.hpp"

#include <gtest/gtest.h>

#include <array>

#include "core/selector.hpp"
#include "core/shape_wire.hpp"

namespace papilio::engine {
namespace {

using Factors = std::vector<std::optional<float>>;
constexpr double kNan = std::numeric_limits<double>::quiet_NaN();

Factors factorsOf(const ClipRule& rule, const std::vector<double>& norms) {
  std::vector<Rank> ranks(norms.size());
  for (std::uint32_t rank = 0; rank < norms.size(); ++rank) ranks[rank] = Rank{rank};
  return rule.factors(ranks, norms);
}

TEST(Clipping, LimitsNormsToTwiceTheMedian) {
  EXPECT_EQ(factorsOf({}, {1, 2, 16}), (Factors{1, 1, 0.25}));
  EXPECT_EQ(factorsOf({}, {1, 8, 1, 3}), (Factors{1, 0.5, 1, 1}));
}

TEST(Clipping, OnlyTheCeilingLimitsAChunkWhoseMedianIsZero) {
  ClipRule rule;
  EXPECT_EQ(factorsOf(rule, {0, 0, 8}), (Factors{1, 1, 1}));
  rule.ceiling = 2;
  EXPECT_EQ(factorsOf(rule, {0, 0, 8}), (Factors{1, 1, 0.25}));
}

TEST(Clipping, ComparesNormsPerUnitOfScale) {
  ClipRule rule;
  rule.scales = {1, 10, 2, 0, 0};
  EXPECT_EQ(factorsOf(rule, {1, 10, 8, kNan, 5}), (Factors{1, 1, 0.5, 0, 0}));
}

TEST(Clipping, AnUntrustedMajorityMovesNothing) {
  ClipRule rule;
  rule.untrusted = ContributorSet::firstN(2);
  EXPECT_EQ(factorsOf(rule, {8, 8, 1}), (Factors{0.25, 0.25, 1}));
  EXPECT_EQ(factorsOf(rule, {kNan, kNan, 1}), (Factors{std::nullopt, std::nullopt, 1}));
  rule.ceiling = 4;
  EXPECT_EQ(factorsOf(rule, {8, 8}), (Factors{0.5, 0.5}));
}

TEST(Clipping, AnOverflowPropagatesIfHalfOfTheRanksHaveIt) {
  EXPECT_EQ(factorsOf({}, {1, kNan, 1}), (Factors{1, std::nullopt, 1}));
  EXPECT_EQ(factorsOf({}, {1, kNan, kNan, 1}), (Factors{1, 1, 1, 1}));
}

TEST(Clipping, IsPartOfTheShapeAndNeedsThePlainButterfly) {
  const RoundShape plain{.op = ReduceOp::avg, .numel = 1 << 15};
  RoundShape shape = plain;
  shape.clipped = true;
  EXPECT_NE(schemaOf(shape, {}, {}), schemaOf(plain, {}, {}));
  std::array<std::byte, kShapeBytes> bytes{};
  writeShapeTo(bytes.data(), shape);
  ByteReader reader(bytes);
  EXPECT_EQ(readShape(reader), shape);
  const Topology everything{4, true, true, true, true};
  EXPECT_EQ(selectAllreduce(shape, true, everything).algorithm, Algorithm::butterfly);
  EXPECT_EQ(selectFastPath(shape, everything), Algorithm::none);
  EXPECT_FALSE(usesRelays(shape));
  shape.strict = true;
  EXPECT_FALSE(valid(shape));
}

}  // namespace
}  // namespace papilio::engine
