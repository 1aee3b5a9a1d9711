#include "slices/plan.hpp"

#include <gtest/gtest.h>

#include <algorithm>

#include "slices/workload.hpp"

namespace papilio::slices::testing {
namespace {

constexpr std::uint64_t kBucket = (25 << 20) / sizeof(float);
constexpr std::uint64_t kStripeElements = kStripeBytes / sizeof(float);

std::vector<Plan> plansOf(const fault::Nodes& nodes) {
  std::vector<Plan> plans;
  for (const Rank rank : fault::AttemptPlan{nodes}.members().ranks())
    plans.emplace_back(nodes, rank);
  return plans;
}

// Calls `test` with the plans of all ranks, a tensor's size and the limit of a stripe.
void forEachCase(
    const std::function<void(const std::vector<Plan>&, std::uint64_t, std::uint64_t)>& test) {
  const std::vector<NodeSizes> clusters{{1, 1},    {8, 7},    {8, 8, 8, 8},    {1, 8},
                                        {3, 5, 7}, {2, 1, 1}, NodeSizes(12, 1)};
  for (const NodeSizes& sizes : clusters) {
    for (const bool interleaved : {false, true}) {
      const std::vector<Plan> plans = plansOf(nodesWith(sizes, interleaved));
      for (const std::uint64_t numel : {1, 63, 64, 65, 449, 512, 513, 4099, 6'553'601}) {
        SCOPED_TRACE(::testing::PrintToString(sizes) + ", " + std::to_string(numel) + " elements");
        test(plans, numel, numel > kStripeElements ? kStripeElements : 3 * kAlignment);
        if (::testing::Test::HasFailure()) return;
      }
    }
  }
}

bool tile(std::vector<ElementRange> parts, const ElementRange& whole) {
  std::erase_if(parts, [](const ElementRange& part) { return part.size() == 0; });
  std::ranges::sort(parts, {}, &ElementRange::start);
  std::uint64_t next = whole.start;
  for (const ElementRange& part : parts) {
    if (part.start != next || part.stop % kAlignment != 0) return false;
    next = part.stop;
  }
  return next == whole.stop;
}

TEST(Plan, TheRanksOfANodeHoldEqualSlicesInTheOrderOfNccl) {
  forEachCase([](const std::vector<Plan>& plans, std::uint64_t numel, std::uint64_t) {
    const std::uint64_t aligned = Plan::alignedSize(numel);
    EXPECT_TRUE(aligned >= numel && aligned < numel + kAlignment);
    for (const fault::Node& node : plans.front().nodes()) {
      std::uint64_t next = 0;
      std::vector<ElementRange> used;
      for (const Rank rank : node.ranks.ranks()) {
        const Plan& plan = plans[rank.value];
        const std::uint64_t each = plan.paddedSize(numel) / plan.nodeSize();
        EXPECT_EQ(plan.slice(numel), (ElementRange{next, next + each}));
        EXPECT_LE(each, numel / plan.nodeSize() + kAlignment);
        EXPECT_EQ(plan.usedSlice(numel),
                  (ElementRange{std::min(next, aligned), std::min(next + each, aligned)}));
        EXPECT_EQ(plan.siblings(), node.ranks - only(rank));
        used.push_back(plan.usedSlice(numel));
        next += each;
      }
      EXPECT_TRUE(tile(used, {0, aligned}));
    }
  });
}

TEST(Plan, StripesTileASliceAndPiecesTileAStripe) {
  forEachCase([](const std::vector<Plan>& plans, std::uint64_t numel, std::uint64_t most) {
    for (const Plan& plan : plans) {
      std::vector<ElementRange> ranges;
      for (const Stripe& stripe : plan.stripes(numel, most)) {
        EXPECT_TRUE(stripe.range.size() > 0 && stripe.range.size() <= most);
        ranges.push_back(stripe.range);
        std::vector<ElementRange> pieces;
        for (std::size_t node = 0; node < plan.nodes().size(); ++node) {
          pieces.push_back(stripe.piece(node));
        }
        EXPECT_TRUE(tile(pieces, stripe.range));
      }
      EXPECT_TRUE(tile(ranges, plan.usedSlice(numel)));
    }
  });
}

// Pieces have no headers, so this order is all that identifies them.
TEST(Plan, TwoHoldersArePeersAndTakeTheirCommonStripesInOneOrder) {
  using Common = std::vector<std::pair<ElementRange, std::vector<Rank>>>;
  forEachCase([](const std::vector<Plan>& plans, std::uint64_t numel, std::uint64_t most) {
    std::map<std::pair<Rank, Rank>, Common> common;
    for (const Plan& plan : plans) {
      for (const Stripe& stripe : plan.stripes(numel, most)) {
        EXPECT_EQ(stripe.holders[plan.node()], plan.me());
        for (const Rank holder : stripe.holders) {
          common[{plan.me(), holder}].emplace_back(stripe.range, stripe.holders);
        }
      }
    }
    for (const Plan& plan : plans) {
      for (const Plan& other : plans) {
        const Common& stripes = common[{plan.me(), other.me()}];
        const bool is_peer = plan.peers().contains(other.me());
        EXPECT_TRUE(stripes == (common[{other.me(), plan.me()}]));
        EXPECT_EQ(is_peer, other.peers().contains(plan.me()));
        EXPECT_TRUE(plan.node() == other.node() ? !is_peer : is_peer || stripes.empty());
      }
    }
  });
}

TEST(Plan, EqualNodesNeedOnePeerEachAndShareTheTrafficEvenly) {
  for (const Plan& plan : plansOf(nodesWith({8, 8, 8, 8}))) {
    EXPECT_EQ(plan.peers().count(), 3U);
    const std::vector<Stripe> stripes = plan.stripes(kBucket, kStripeElements);
    ASSERT_EQ(stripes.size(), 1U);
    EXPECT_EQ(stripes.front().piece(plan.node()).size(), kBucket / 32);
  }
}

TEST(Plan, TheContributionsToAPieceFitASlotWithAnyNumberOfNodes) {
  for (std::size_t nodes = 2; nodes <= kMaxRanks; ++nodes) {
    const Stripe stripe{{0, kStripeBytes / sizeof(double)}, std::vector<Rank>(nodes)};
    EXPECT_LE(nodes * stripe.piece(0).size() * sizeof(double), kAreaBytes) << nodes;
  }
}

// In each round, a stripe moves if it is in a slot of all its holders.
std::size_t roundsFor(const std::vector<Plan>& plans, std::uint64_t numel) {
  std::vector<std::deque<Stripe>> queues;
  for (const Plan& plan : plans) {
    const std::vector<Stripe> stripes = plan.stripes(numel, kStripeElements);
    queues.emplace_back(stripes.begin(), stripes.end());
  }
  std::map<std::uint64_t, std::size_t> opened;  // by a stripe's start
  std::vector<std::size_t> slots(plans.size());
  for (std::size_t rounds = 0; rounds < numel / kStripeElements * 2; ++rounds) {
    if (std::ranges::all_of(queues, &std::deque<Stripe>::empty)) return rounds;
    for (std::size_t rank = 0; rank < plans.size(); ++rank) {
      while (slots[rank] < std::min(kSlots, queues[rank].size())) {
        ++opened[queues[rank][slots[rank]++].range.start];
      }
    }
    for (std::size_t rank = 0; rank < plans.size(); ++rank) {
      std::deque<Stripe>& queue = queues[rank];
      while (slots[rank] > 0 && opened[queue.front().range.start] == queue.front().holders.size()) {
        queue.pop_front();
        --slots[rank];
      }
    }
  }
  return SIZE_MAX;
}

TEST(Plan, TheRanksOfUnequalNodesWorkAtTheSameTime) {
  constexpr std::uint64_t kNumel = 1000 * kStripeElements;
  const std::size_t with_equal_nodes = roundsFor(plansOf(nodesWith({7, 7})), kNumel);
  EXPECT_EQ(with_equal_nodes, 1000 / 7 / kSlots + 1);
  EXPECT_LE(roundsFor(plansOf(nodesWith({8, 7})), kNumel), 2 * with_equal_nodes);
  EXPECT_LE(roundsFor(plansOf(nodesWith({8, 8, 7, 8})), kNumel), 2 * with_equal_nodes);
}

}  // namespace
}  // namespace papilio::slices::testing
