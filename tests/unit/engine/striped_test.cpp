// A large strict all-reduce works in the tensor itself, stripe by stripe.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <utility>

#include "core/wire.hpp"
#include "engine/cluster.hpp"
#include "process_group/collectives/strict_requests.hpp"

namespace papilio::engine::testing {
namespace {

struct StrictSums {
  StrictSums(std::uint32_t size, std::size_t numel, bool near) : cluster(size, optionsOf(near)) {
    for (std::uint32_t rank = 0; rank < size; ++rank) data.push_back(times(numel, rank + 1));
  }

  static fault::GroupOptions optionsOf(bool near) {
    fault::GroupOptions out = patient();
    out.near = near;
    return out;
  }

  // No two neighbouring stripes are alike.
  static std::vector<float> times(std::size_t numel, std::uint32_t factor) {
    std::vector<float> out(numel);
    for (std::size_t i = 0; i < numel; ++i) out[i] = static_cast<float>((i % 1009 + 1) * factor);
    return out;
  }

  Pending beginAt(std::uint32_t rank, ReduceOp op = ReduceOp::sum) {
    return beginAt(rank, op, data[rank]);
  }

  Pending beginAt(std::uint32_t rank, ReduceOp op, std::vector<float>& values) {
    const auto bytes = std::as_writable_bytes(std::span(values));
    RoundShape shape = tolerant(values.size(), DType::float32, op);
    if (op == ReduceOp::premul_sum) shape.premul = 3;
    return strict(*cluster.groups[rank],
                  pg::strictAllreduce({rank, cluster.size()}, shape, {bytes.data(), bytes.size()},
                                      selectAllreduce(shape, false, {}).algorithm));
  }

  std::vector<Pending> begin(ReduceOp op = ReduceOp::sum) {
    std::vector<Pending> out;
    for (std::uint32_t rank = 0; rank < cluster.size(); ++rank) out.push_back(beginAt(rank, op));
    return out;
  }

  std::vector<std::vector<float>> data;  // outlives the engines
  Cluster cluster;
};

TEST(Striped, SumsWhateverIsLeftForTheLastStripe) {
  for (const bool near : {false, true}) {
    for (const std::size_t numel : {65'537, 393'216, 1'000'003}) {
      StrictSums sums(3, numel, near);
      for (auto& call : sums.begin()) EXPECT_FALSE(get(call).error);
      for (const auto& values : sums.data) EXPECT_TRUE(values == sums.times(numel, 6)) << numel;
    }
  }
}

TEST(Striped, DoesTheOtherOperations) {
  constexpr std::size_t kNumel = 400'003;
  for (const bool near : {false, true}) {
    for (const auto& [op, factor] :
         {std::pair{ReduceOp::avg, 2U}, {ReduceOp::max, 3U}, {ReduceOp::premul_sum, 18U}}) {
      StrictSums sums(3, kNumel, near);
      for (auto& call : sums.begin(op)) EXPECT_FALSE(get(call).error);
      for (const auto& values : sums.data) EXPECT_TRUE(values == sums.times(kNumel, factor));
    }
  }
}

// What each call keeps of its results would together be more than the budget for staging.
TEST(Striped, ManyAtOnceLeaveMemoryToSendWith) {
  constexpr std::size_t kNumel = 3U << 20;  // 24 stripes
  StrictSums sums(2, 0, true);
  std::vector<Pending> pending;
  for (std::uint32_t k = 0; k < 16; ++k) {
    const std::uint32_t rank = k % 2;
    pending.push_back(
        sums.beginAt(rank, ReduceOp::sum, sums.data.emplace_back(kNumel, 1.0F + rank)));
  }
  for (auto& call : pending) ASSERT_FALSE(get(call).error);
  const std::vector<float> expected(kNumel, 3.0F);
  EXPECT_EQ(std::ranges::count(sums.data, expected), 16);
}

TEST(Striped, ScalesTheTensorOfTheOnlyMember) {
  StrictSums sums(1, 100'000, true);
  for (auto& call : sums.begin(ReduceOp::premul_sum)) EXPECT_FALSE(get(call).error);
  EXPECT_TRUE(sums.data[0] == sums.times(100'000, 3));
}

// Node 2 comes when the others have copied what they held of each other, and given it back: the
// fake transport poisons it then.
TEST(Striped, HoldsNoPieceWhileAnotherIsLate) {
  constexpr std::size_t kNumel = 1'000'003;
  StrictSums sums(3, kNumel, true);
  std::vector<Pending> pending;
  for (std::uint32_t rank = 0; rank < 2; ++rank) pending.push_back(sums.beginAt(rank));
  for (std::size_t node = 0; node < 2; ++node) {
    ASSERT_TRUE(eventually([&] { return sums.cluster.stat(node, "payloads_held_too_long") > 0; }));
  }
  pending.push_back(sums.beginAt(2));
  for (auto& call : pending) EXPECT_FALSE(get(call).error);
  for (const auto& values : sums.data) EXPECT_TRUE(values == sums.times(kNumel, 6));
}

// What the same sender has for the second call would queue up behind it.
TEST(Striped, HoldsNoPieceWhileASecondCallIsOpen) {
  constexpr std::size_t kNumel = 196'608;  // one stripe
  StrictSums sums(3, kNumel, true);
  std::vector<Pending> first;
  first.push_back(sums.beginAt(0));
  Pending second = sums.beginAt(0, ReduceOp::sum, sums.data.emplace_back(kNumel, 1.0F));
  // The engine answers when it has begun both; before that a piece could come between them.
  ASSERT_EQ(sums.cluster.stat(0, "payloads_held"), 0);
  for (std::uint32_t rank = 1; rank < 3; ++rank) first.push_back(sums.beginAt(rank));
  for (auto& call : first) ASSERT_FALSE(get(call).error);
  EXPECT_TRUE(sums.data[0] == sums.times(kNumel, 6));
  EXPECT_EQ(sums.cluster.stat(0, "payloads_held"), 0);
  EXPECT_GT(sums.cluster.stat(1, "payloads_held"), 0);
}

// To its sender a piece that is held looks like one that the transport has not taken yet.
TEST(Striped, AnotherGroupSendsWhileAPieceIsUnderWay) {
  constexpr std::size_t kNumel = 131'072, kPiece = kNumel * sizeof(float) / 2;
  StrictSums sums(2, kNumel, true);
  const auto other = sums.cluster.addGroup(2, {0, 1}, StrictSums::optionsOf(true));
  const auto sent = [&] { return sums.cluster.stat(1, "bytes.sent"); };
  for (const std::size_t node : {0, 1}) sums.cluster.network.stall(node, 1 - node);
  auto pending = sums.begin();
  ASSERT_TRUE(eventually([&] { return sent() >= kPiece; }));
  for (std::uint32_t rank = 0; rank < 2; ++rank) {
    const auto bytes = std::as_writable_bytes(std::span(sums.data.emplace_back(kNumel, 1.0F)));
    const RoundShape shape = tolerant(kNumel, DType::float32, ReduceOp::sum);
    pending.push_back(
        strict(*other[rank], pg::strictAllreduce({rank, 2}, shape, {bytes.data(), bytes.size()},
                                                 selectAllreduce(shape, false, {}).algorithm)));
  }
  EXPECT_TRUE(eventually([&] { return sent() >= 2 * kPiece; }));
  for (const std::size_t node : {0, 1}) sums.cluster.network.stall(node, 1 - node, false);
  for (auto& call : pending) EXPECT_FALSE(get(call).error);
  EXPECT_TRUE(sums.data.back() == std::vector(kNumel, 2.0F));
}

// It is found in the sum, when that is in the tensor of node 0 already. The piece of node 1 has
// been held by then; that of node 2 comes last.
TEST(Striped, BlamesTheSenderOfADamagedPiece) {
  constexpr std::size_t kNumel = 1'000'003;
  for (const ReduceOp op : {ReduceOp::sum, ReduceOp::max}) {
    for (const std::uint32_t culprit : {1U, 2U}) {
      std::atomic<bool> sent_its_sum{false};
      StrictSums sums(3, kNumel, true);
      sums.cluster.network.onData([&](FakeNetwork::Message message) {
        DataHeader header;
        if (parse(message.header, header) != ParseError::none) return 1;
        if (message.from == 0 && header.attempt != 0) sent_its_sum = true;
        if (message.from == culprit && message.to == 0 && header.attempt == 0) {
          message.payload.back() ^= std::byte{1};
        }
        return 1;
      });
      std::vector<Pending> pending;
      for (std::uint32_t rank = 0; rank < 2; ++rank) pending.push_back(sums.beginAt(rank, op));
      ASSERT_TRUE(eventually([&] { return sums.cluster.stat(0, "payloads_held") > 0; }));
      pending.push_back(sums.beginAt(2, op));
      for (std::uint32_t rank = 0; rank < 3; ++rank) {
        const auto error = get(pending[rank]).error;
        EXPECT_EQ(error.reason, Reason::corrupt);
        EXPECT_TRUE(rank == culprit || error.ranks == only(Rank{culprit})) << error.text;
        EXPECT_TRUE(sums.data[rank] == sums.times(kNumel, rank + 1));
      }
      EXPECT_FALSE(sent_its_sum);
    }
  }
}

// Node 2 gives no result of the third stripe, and dies when the others have given theirs: by then
// two stripes and a part of the third hold sums.
TEST(Striped, LeavesTheTensorAsItWasAfterADeath) {
  constexpr std::size_t kNumel = 1'000'003;
  constexpr std::uint16_t kThirdResults = 5;
  std::atomic<std::uint32_t> gave{0};
  StrictSums sums(3, kNumel, true);
  sums.cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    if (parse(message.header, header) != ParseError::none) return 1;
    if (header.attempt != kThirdResults) return 1;
    gave |= 1U << message.from;
    return message.from == 2 ? 0 : 1;
  });
  auto pending = sums.begin();
  ASSERT_TRUE(eventually([&] { return gave == 7; }));
  sums.cluster.network.kill(2);
  for (std::uint32_t rank = 0; rank < 2; ++rank) {
    const auto error = get(pending[rank]).error;
    EXPECT_EQ(error.kind, fault::ErrorKind::peer_failed);
    EXPECT_EQ(error.ranks, only(Rank{2}));
    EXPECT_TRUE(sums.data[rank] == sums.times(kNumel, rank + 1));
  }
}

// Damage is found when the bytes are in the tensor already.
TEST(Striped, LeavesTheTensorAsItWasAfterADamagedResult) {
  constexpr std::size_t kNumel = 1'000'003;
  for (const bool near : {false, true}) {
    StrictSums sums(3, kNumel, near);
    sums.cluster.network.onData([results = near ? 5 : 1](FakeNetwork::Message message) {
      DataHeader header;
      if (parse(message.header, header) == ParseError::none && header.attempt == results &&
          message.from == 2 && header.chunk.value == 0) {
        message.payload.front() ^= std::byte{1};
      }
      return 1;
    });
    auto pending = sums.begin();
    for (std::uint32_t rank = 0; rank < 2; ++rank) {
      EXPECT_EQ(get(pending[rank]).error.reason, Reason::corrupt);
      EXPECT_TRUE(sums.data[rank] == sums.times(kNumel, rank + 1));
    }
  }
}

}  // namespace
}  // namespace papilio::engine::testing
