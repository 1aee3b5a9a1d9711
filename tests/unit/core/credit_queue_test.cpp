// Whoever sends contributions to a reducer, in whatever order they are asked of it: all get there.
#include "core/credit_queue.hpp"

#include <gtest/gtest.h>

#include <numeric>
#include <random>
#include <vector>

namespace papilio {
namespace {

CreditQueue::Item item(std::uint64_t seq, std::uint32_t chunk, std::uint32_t owner = 0) {
  return {Seq{seq}, ChunkIndex{chunk}, Rank{owner}};
}

// Everything that may go now.
std::vector<std::uint32_t> send(CreditQueue& queue) {
  std::vector<std::uint32_t> out;
  while (const auto* next = queue.next()) {
    out.push_back(next->chunk.value);
    queue.take();
  }
  return out;
}

using Chunks = std::vector<std::uint32_t>;

TEST(CreditQueue, OnlySoManyAreUnanswered) {
  CreditQueue queue;
  for (std::uint32_t c = 0; c < 10; ++c) queue.push(item(1, c));
  EXPECT_EQ(send(queue), (Chunks{0, 1, 2, 3}));
  queue.onAnswered(Seq{1}, ChunkIndex{1});
  EXPECT_EQ(send(queue), Chunks{}) << "chunk 4 is a window after chunk 0, which is unanswered";
  queue.onAnswered(Seq{1}, ChunkIndex{0});
  queue.onAnswered(Seq{1}, ChunkIndex{0});  // twice is once
  EXPECT_EQ(send(queue), (Chunks{4, 5}));
  queue.forget(Seq{1});
  EXPECT_TRUE(queue.idle());
}

TEST(CreditQueue, AnotherRoundHasResultsOfItsOwn) {
  CreditQueue queue;
  for (std::uint32_t c = 0; c < 4; ++c) queue.push(item(1, c));
  queue.push(item(2, 9));
  send(queue);
  queue.onAnswered(Seq{1}, ChunkIndex{1});
  EXPECT_EQ(send(queue), Chunks{9});
}

TEST(CreditQueue, ARepeatGoesAtOnce) {
  CreditQueue queue;
  for (std::uint32_t c = 0; c < 10; ++c) queue.push(item(1, c));
  send(queue);
  queue.push(item(1, 2));
  EXPECT_EQ(send(queue), Chunks{2});
  EXPECT_EQ(queue.unanswered(), kCredits);
}

TEST(CreditQueue, TheLowestNeedsNoCredit) {
  CreditQueue queue;
  for (std::uint32_t c = 6; c < 10; ++c) queue.push(item(2, c));
  EXPECT_EQ(send(queue), (Chunks{6, 7, 8, 9}));
  for (std::uint32_t c = 0; c < 3; ++c) queue.push(item(2, c));
  EXPECT_EQ(send(queue), Chunks{0});
  queue.push(item(1, 15));
  EXPECT_EQ(send(queue), Chunks{15}) << "an older round comes first";
}

// As many chunks are in flight as before the reducer became a successor.
TEST(CreditQueue, ChunksOfSeveralShardsShareTheCredits) {
  CreditQueue queue;
  for (std::uint32_t c = 0; c < 5; ++c) queue.push(item(2, c, 0));
  for (std::uint32_t c = 20; c < 26; ++c) queue.push(item(2, c, 1));
  EXPECT_EQ(send(queue), (Chunks{0, 1, 2, 3}));
  for (const std::uint32_t c : {0, 1, 2}) queue.onAnswered(Seq{2}, ChunkIndex{c});
  EXPECT_EQ(send(queue), (Chunks{4, 20, 21})) << "chunk 3 is of another shard than 20";
  for (const std::uint32_t c : {3, 4, 21}) queue.onAnswered(Seq{2}, ChunkIndex{c});
  EXPECT_EQ(send(queue), (Chunks{22, 23}));
  queue.onAnswered(Seq{2}, ChunkIndex{22});
  EXPECT_EQ(send(queue), Chunks{}) << "chunk 24 is a window after chunk 20";
}

// A successor learns of a shard's chunks in pieces, and in a different order from each sender.
TEST(CreditQueue, SendersThatAreAskedInPiecesDoNotWaitForEachOther) {
  constexpr std::uint32_t kChunks = 24, kSenders = 3;
  for (std::uint32_t seed = 0; seed < 300; ++seed) {
    std::mt19937 random(seed);
    std::vector<CreditQueue> queues(kSenders);
    std::vector<Chunks> pieces(kSenders, Chunks(6));  // of four chunks each, still to be asked for
    for (auto& order : pieces) {
      std::iota(order.begin(), order.end(), 0U);
      std::shuffle(order.begin(), order.end(), random);
    }
    std::vector<std::uint32_t> came(kChunks, 0);
    std::uint32_t closed = 0;
    for (std::uint32_t idle = 0; closed < kChunks && idle < 100; ++idle) {
      const std::uint32_t who = random() % kSenders;
      if (!pieces[who].empty()) {
        for (std::uint32_t k = 0; k < 4; ++k) queues[who].push(item(1, 4 * pieces[who].back() + k));
        pieces[who].pop_back();
        idle = 0;
      }
      for (auto& queue : queues) {
        for (const auto chunk : send(queue)) {
          if (++came[chunk] < kSenders) continue;
          for (auto& other : queues) other.onAnswered(Seq{1}, ChunkIndex{chunk});
          ++closed;
          idle = 0;
        }
      }
    }
    EXPECT_EQ(closed, kChunks) << "seed " << seed;
  }
}

}  // namespace
}  // namespace papilio
