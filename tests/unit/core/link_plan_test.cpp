#include "core/link_plan.hpp"

#include <gtest/gtest.h>

#include <random>
#include <utility>

#include "core/layout.hpp"

namespace papilio {
namespace {

MemberRate mbit(double rate, bool direct = true) { return {true, direct, rate * 125'000}; }

TEST(LinkPlan, AMinerGetsNoShareHoweverGoodItsLink) {
  std::array members{mbit(1000), mbit(10, false), mbit(10, false)};
  members[0].miner = true;
  const LinkPlan plan = makePlan(members, 50ms);
  EXPECT_EQ(plan.share(Rank{0}), 0);
  EXPECT_EQ(plan.share(Rank{1}), 0.5);
}

TEST(LinkPlan, TheSlowestMemberOnlySendsAndReceivesItsOwnTensor) {
  const LinkPlan plan = makePlan(std::array{mbit(1000), mbit(100), mbit(50), mbit(10)}, 40ms);
  EXPECT_NEAR(plan.share(Rank{0}), 99.0 / 108, 1e-4);
  EXPECT_EQ(plan.share(Rank{2}) + plan.share(Rank{3}), 0);
  EXPECT_DOUBLE_EQ(plan.seconds_per_byte, 1 / 1.25e6);
}

TEST(LinkPlan, ForwardedAbsentAndUnmeasuredMembersReduceNothing) {
  std::array members{mbit(100, false), mbit(100), MemberRate{}, mbit(100), mbit(100, false)};
  LinkPlan plan = makePlan(members, 40ms);
  EXPECT_EQ(plan.ends, (std::vector<std::uint32_t>{0, 32768, 32768, 65536, 65536}));
  EXPECT_DOUBLE_EQ(plan.seconds_per_byte, 2 / 12.5e6);
  members[2] = mbit(0);
  plan = makePlan(members, 40ms);
  EXPECT_EQ(plan.share(Rank{2}), 0);
  EXPECT_EQ(plan.pace(Rank{1}, Rank{2}), 0);
}

TEST(LinkPlan, NoiseInTheMeasurementDoesNotChangeTheShares) {
  const LinkPlan plan = makePlan(std::array{mbit(80), mbit(99), mbit(89), mbit(91)}, 40ms);
  EXPECT_EQ(plan.ends, (std::vector<std::uint32_t>{16384, 32768, 49152, 65536}));
  EXPECT_DOUBLE_EQ(plan.seconds_per_byte, 1.5 / mbit(90).bytes_per_second);
}

void expectPartition(const Layout& layout, const LinkPlan& plan) {
  std::uint64_t covered = 0;
  for (Rank rank{0}; rank.value < layout.groupSize(); ++rank.value) {
    const auto [first, count] = layout.shardChunks(rank);
    ASSERT_NEAR(count, plan.share(rank) * layout.chunkCount(), 1);
    for (ChunkIndex chunk{first}; chunk.value < first + count; ++chunk.value) {
      ASSERT_EQ(layout.owner(chunk), rank);
      ASSERT_GT(plan.share(rank), 0);
      ASSERT_EQ(layout.range(chunk).start, std::exchange(covered, layout.range(chunk).stop));
      ASSERT_LE(layout.payload(chunk), maxChunkBytes(layout.groupSize(), false));
      if (layout.shares() == nullptr || plan.share(rank) == 1) continue;
      ASSERT_GT(plan.share(layout.succession(chunk).at(1)), 0);
    }
  }
  EXPECT_EQ(covered, layout.numel());
}

TEST(LinkPlan, RandomPlansCoverTheTensorAndOverloadNobody) {
  for (unsigned seed = 0; seed < 2000 && !HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937 random(seed);
    std::vector<MemberRate> members(2 + random() % 40);
    for (MemberRate& member : members) {
      if (random() % 4 != 0) member = mbit(1 << random() % 12, random() % 3 != 0);
    }
    members[random() % members.size()] = mbit(8, seed % 2 == 0);
    const auto n = static_cast<std::uint32_t>(members.size());
    const LinkPlan plan = makePlan(members, 1ms * (random() % 300));
    for (Rank a{0}; a.value < n; ++a.value) {
      double load = 0;
      for (Rank b{0}; b.value < n; ++b.value) {
        if (a != b && members[b.value].present) load += plan.pace(a, b);
      }
      const MemberRate& member = members[a.value];
      EXPECT_TRUE(member.present ? load <= member.bytes_per_second : plan.share(a) == 0);
    }
    const RoundShape shape{.numel = 1 + random() % (seed % 3 == 0 ? 40'000 : 4'000'000),
                           .codec = seed % 5 == 0 ? Codec::int8 : Codec::raw};
    expectPartition(Layout::of(shape, n, Seq{seed}, {}, false, &plan), plan);
  }
}

}  // namespace
}  // namespace papilio
