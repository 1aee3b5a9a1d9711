// Contributions that a reducer reads where their sender has staged them. The fake transport poisons
// them when they are let go: what is read later shows in the sum.
#include <gtest/gtest.h>

#include <map>
#include <set>
#include <utility>

#include "core/layout.hpp"
#include "core/wire.hpp"
#include "engine/cluster.hpp"

namespace papilio::engine::testing {
namespace {

constexpr std::size_t kHeld = 300'000;

TEST(Held, ContributionsAreReadInPlace) {
  Cluster cluster(3);
  for (int round = 1; round <= 5; ++round) {
    std::vector<std::vector<float>> data;
    for (int node = 0; node < 3; ++node) {
      data.emplace_back(kHeld, static_cast<float>(3 * round * (node + 1)));
    }
    std::vector<Pending> pending;
    for (std::size_t node = 0; node < 3; ++node) {
      pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kHeld)));
    }
    for (auto& call : pending) EXPECT_FALSE(get(call).error);
    for (const auto& values : data) {
      ASSERT_EQ(values, std::vector<float>(kHeld, static_cast<float>(6 * round)));
    }
  }
  for (std::size_t node = 0; node < 3; ++node) {
    EXPECT_GT(cluster.stat(node, "payloads_held"), 0.0);
  }
}

// The last contribution to a chunk is summed in the transport's buffer, the earlier ones are copied
// out of it. The first that node 1 sends of each chunk is damaged, whichever of the two it is.
TEST(Held, NotLongerThanATransportHasThem) {
  for (const std::uint32_t size : {2U, 4U}) {
    Cluster cluster(size);
    cluster.network.holdNothing();
    std::set<std::uint32_t> seen;
    cluster.network.onData([&](FakeNetwork::Message message) {
      DataHeader header;
      if (parse(message.header, header) == ParseError::none && message.from == 1 &&
          header.type == MessageType::contribution && seen.insert(header.chunk.value).second) {
        message.payload[message.payload.size() / 2] ^= std::byte{1};
      }
      return 1;
    });
    std::vector<std::vector<float>> data;
    std::vector<Pending> pending;
    for (std::uint32_t node = 0; node < size; ++node) data.emplace_back(kHeld, 2.0F * node + 1);
    for (std::uint32_t node = 0; node < size; ++node) {
      pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kHeld)));
    }
    for (auto& call : pending) EXPECT_EQ(get(call).report.outcome, fault::Outcome::complete);
    for (const auto& values : data) ASSERT_EQ(values, std::vector<float>(kHeld, 1.0F * size));
    EXPECT_EQ(cluster.groupStat(0, "rejected.corrupt"), 4.0);  // the chunks of a shard
    EXPECT_EQ(cluster.stat(0, "payloads_held"), 0.0);
    cluster.network.onData(nullptr);
  }
}

// Nodes 0 and 1 wait for node 2: what they hold of each other meanwhile is copied, and given back.
TEST(Held, NotWhileAnotherIsLate) {
  Cluster cluster(3);
  std::vector<std::vector<float>> data{std::vector<float>(kHeld, 3.0F),
                                       std::vector<float>(kHeld, 6.0F),
                                       std::vector<float>(kHeld, 9.0F)};
  std::vector<Pending> pending;
  for (std::size_t node = 0; node < 2; ++node) {
    pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kHeld)));
  }
  for (std::size_t node = 0; node < 2; ++node) {
    EXPECT_TRUE(eventually([&] { return cluster.stat(node, "payloads_held_too_long") > 0; }));
  }
  pending.push_back(allreduce(*cluster.groups[2], data[2], tolerant(kHeld)));
  for (auto& call : pending) EXPECT_FALSE(get(call).error);
  for (const auto& values : data) ASSERT_EQ(values, std::vector<float>(kHeld, 6.0F));
}

// What is read in place is checked only when it is summed. Node 2 does not come: the others have
// copied what they hold, and by then the time in which node 1 had to come is over: it is not late,
// and what it sends again counts.
TEST(Held, DamageIsFoundInTheSumAndSentAgain) {
  Cluster cluster(3, hasty());
  for (int step = 0; step < 2; ++step) {  // the first ones are waited for longer
    std::vector<std::vector<float>> tensors(3, std::vector<float>(kHeld, 1.0F));
    std::vector<Pending> calls;
    for (std::size_t node = 0; node < 3; ++node) {
      calls.push_back(allreduce(*cluster.groups[node], tensors[node], tolerant(kHeld)));
    }
    for (auto& call : calls) EXPECT_EQ(get(call).report.outcome, fault::Outcome::complete);
  }
  std::set<std::pair<std::size_t, std::uint32_t>> seen;
  cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    if (parse(message.header, header) != ParseError::none) return 1;
    if (header.type == MessageType::contribution && message.from == 1 &&
        seen.emplace(message.to, header.chunk.value).second) {
      message.payload[message.payload.size() / 2] ^= std::byte{1};
    }
    return 1;
  });
  std::vector<std::vector<float>> data{std::vector<float>(kHeld, 3.0F),
                                       std::vector<float>(kHeld, 5.0F),
                                       std::vector<float>(kHeld, 7.0F)};
  std::vector<Pending> pending;
  for (std::size_t node = 0; node < 2; ++node) {
    pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kHeld)));
  }
  for (auto& call : pending) {
    const auto done = get(call);
    EXPECT_FALSE(done.error);
    for (const auto& chunk : done.report.chunks) {
      EXPECT_TRUE(chunk.contributors.contains(Rank{0}) && chunk.contributors.contains(Rank{1}));
    }
    EXPECT_EQ(done.report.blamed, (std::map<Rank, Reason>{{Rank{2}, Reason::slow}}));
  }
  for (std::size_t node = 0; node < 2; ++node) {
    ASSERT_EQ(data[node], std::vector<float>(kHeld, 4.0F));
  }
  EXPECT_GE(cluster.groupStat(0, "rejected.corrupt"), 1.0);
}

// What a broadcast sends to two others is staged once: damage done to it when the first has its
// copy reaches the second.
TEST(Held, BlocksForSeveralAreStagedOnce) {
  Cluster cluster(3);
  bool damaged = false;
  cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    if (parse(message.header, header) != ParseError::none) return 1;
    if (header.type == MessageType::block && header.chunk.value == 0 && !damaged) {
      const_cast<std::byte&>(message.staged[7]) ^= std::byte{1};
      damaged = true;
    }
    return 1;
  });
  std::vector<std::vector<std::byte>> data(3, std::vector<std::byte>(400'000, std::byte{5}));
  std::vector<Pending> pending;
  for (std::uint32_t r = 0; r < 3; ++r) {
    pending.push_back(strict(*cluster.groups[r], broadcastRequest(3, r, 1, data[r])));
  }
  int corrupt = 0;
  for (auto& call : pending) corrupt += get(call).error.reason == Reason::corrupt ? 1 : 0;
  EXPECT_GE(corrupt, 1);
}

// Node 1 succeeds node 3, and one of these results does not reach node 2. Node 0 has it in its
// tensor at first, and must pass it on long after that tensor was reused.
TEST(Held, AResultOutlivesTheTensorThatHadIt) {
  std::vector<std::vector<float>> data;  // outlives the engines, also if a call does not end
  Cluster cluster(4);
  constexpr std::size_t kMany = 4 * 16 * 63 * 1024;  // 16 chunks in a shard
  constexpr ChunkIndex kLost{3 * 16 + 10};
  cluster.network.kill(3);
  cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    const bool result =
        parse(message.header, header) == ParseError::none && header.type == MessageType::result;
    return result && message.from == 1 && message.to == 2 && header.chunk == kLost ? 0 : 1;
  });
  std::vector<Pending> pending;
  for (const float value : {1.0F, 8.0F, 3.0F}) data.emplace_back(kMany, value);
  for (std::size_t node = 0; node < 3; ++node) {
    pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kMany)));
  }
  for (std::size_t node = 0; node < 2; ++node) EXPECT_FALSE(get(pending[node]).error);
  std::ranges::fill(data[0], -1.0F);
  EXPECT_EQ(pending[2].wait_for(0s), std::future_status::timeout);
  cluster.network.kill(1);
  EXPECT_FALSE(get(pending[2]).error);
  EXPECT_TRUE(data[2] == std::vector<float>(kMany, 4.0F));
}

// 64 chunks are reduced on each node; no more results stay than somebody may ask for again.
TEST(Held, ResultsThatAllHaveAreNot) {
  Cluster cluster(2);
  constexpr std::size_t kMany = 8U << 20;
  std::vector<std::vector<float>> data{std::vector<float>(kMany, 1.0F),
                                       std::vector<float>(kMany, 3.0F)};
  std::vector<Pending> pending;
  for (std::size_t node = 0; node < 2; ++node) {
    pending.push_back(allreduce(*cluster.groups[node], data[node], tolerant(kMany)));
  }
  for (auto& call : pending) EXPECT_FALSE(get(call).error);
  for (const auto& values : data) ASSERT_EQ(values, std::vector<float>(kMany, 2.0F));
  for (std::size_t node = 0; node < 2; ++node) {
    const auto kept = [&] { return cluster.stat(node, "staging.bytes_in_use"); };
    EXPECT_TRUE(eventually([&] { return kept() <= 2 * kCredits * 256.0 * 1024; }))
        << kept() << " bytes on node " << node;
  }
}

}  // namespace
}  // namespace papilio::engine::testing
