// BlockPool, RoundBuffers, ActiveTime, RoundTrip, each alone.
#include <fcntl.h>
#include <gtest/gtest.h>
#include <sys/uio.h>
#include <unistd.h>

#include <array>
#include <thread>
#include <vector>

#include "engine/active_clock.hpp"
#include "engine/memory/block_pool.hpp"
#include "engine/memory/round_buffers.hpp"
#include "engine/memory/shared_blocks.hpp"
#include "engine/peers/peer_link.hpp"

namespace papilio::engine {
namespace {

TEST(BlockPool, TheBudgetBindsStagedBlocksOnly) {
  BlockPool pool(512 * 1024);
  auto a = pool.tryAllocate(256 * 1024);
  auto b = pool.tryAllocate(256 * 1024);
  ASSERT_TRUE(a && b);
  EXPECT_FALSE(pool.tryAllocate(1));
  EXPECT_TRUE(pool.allocate(256 * 1024)) << "kept blocks do not count";
  const auto copy = a;
  a = {};
  EXPECT_FALSE(pool.tryAllocate(1)) << "somebody still holds it";
  b = {};
  EXPECT_TRUE(pool.tryAllocate(1));
}

TEST(BlockPool, ABlockCanLeaveTheBudgetAndStay) {
  BlockPool pool(256 * 1024);
  auto first = pool.tryAllocate(256 * 1024);
  pool.unstage(first);
  const auto second = pool.tryAllocate(256 * 1024);
  ASSERT_TRUE(second);
  first = {};
  EXPECT_FALSE(pool.tryAllocate(1)) << "its room was given back twice";
}

// A pipe refers to pages as a socket does to which they are lent.
TEST(BlockPool, WhatTheKernelStillReadsOfARetiredBlockStaysAsItWas) {
  for (const bool retired : {false, true}) {
    BlockPool pool(1 << 20);
    std::array<int, 2> ends{};
    ASSERT_EQ(pipe(ends.data()), 0);
    auto block = pool.allocate(BlockPool::kLargest);
    std::fill_n(block.data(), block.size(), std::byte{1});
    const iovec pages{block.data(), 8192};
    ASSERT_EQ(vmsplice(ends[1], &pages, 1, 0), 8192);
    if (retired) BlockPool::retire(block);
    block = {};
    block = pool.allocate(BlockPool::kLargest);
    std::fill_n(block.data(), block.size(), std::byte{2});
    std::vector<char> got(8192);
    ASSERT_EQ(read(ends[0], got.data(), got.size()), 8192);
    EXPECT_EQ(got, std::vector<char>(8192, retired ? 1 : 2));
    for (const int fd : ends) close(fd);
  }
}

// Who sends the beginning of what others get needs a block of its own.
TEST(SharedBlocks, AreFoundByPhasePlaceAndSize) {
  BlockPool pool(1 << 20);
  const std::vector<std::byte> data(100);
  SharedBlocks shared;
  shared.keep(1, data.data(), {pool.allocate(100), 7});
  ASSERT_NE(shared.find(1, data), nullptr);
  EXPECT_EQ(shared.find(1, data)->checksum, 7u);
  EXPECT_EQ(shared.find(0, data), nullptr);
  EXPECT_EQ(shared.find(1, std::span(data).first(50)), nullptr);
  EXPECT_EQ(shared.find(1, std::span(data).subspan(50)), nullptr);
  for (std::uint16_t phase = 2; phase < 100; ++phase) {
    shared.keep(phase, data.data(), {pool.allocate(100), phase});
  }
  EXPECT_EQ(shared.find(1, data), nullptr) << "the oldest go";
  EXPECT_NE(shared.find(99, data), nullptr);
  EXPECT_LE(pool.bytesInUse(), 20u * 4096);
}

TEST(BlockPool, SizesAreKeptAndMemoryIsAligned) {
  BlockPool pool(1 << 20);
  for (const std::uint32_t size : {1u, 4096u, 4097u, 65'536u, 65'537u, 262'144u}) {
    auto block = pool.allocate(size);
    EXPECT_EQ(block.size(), size);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(block.data()) % 64, 0u);
    std::fill_n(block.data(), size, std::byte{1});
  }
  EXPECT_EQ(pool.bytesInUse(), 0u);
  EXPECT_THROW(pool.allocate(BlockPool::kLargest + 1), std::bad_alloc);
}

TEST(BlockPool, BlocksAreReusedAndABurstIsGivenBack) {
  BlockPool pool(1ULL << 30);
  const auto* first = pool.allocate(100).data();
  EXPECT_EQ(pool.allocate(200).data(), first);
  {
    std::vector<BlockRef> burst;
    for (int i = 0; i < 400; ++i) burst.push_back(pool.allocate(256 * 1024));  // 100 MiB
    EXPECT_EQ(pool.bytesInUse(), 400u * 256 * 1024);
  }
  EXPECT_EQ(pool.bytesInUse(), 0u);
  EXPECT_LE(pool.bytesResident(), 25u << 20);
}

TEST(BlockPool, HandlesCountAcrossCopiesAndMoves) {
  BlockPool pool(1 << 20);
  auto a = pool.allocate(10);
  auto b = a;
  auto c = std::move(a);
  EXPECT_FALSE(a);
  b = b;
  c = std::move(b);
  EXPECT_EQ(pool.bytesInUse(), 4096u);
  c = {};
  EXPECT_EQ(pool.bytesInUse(), 0u);
}

constexpr Time at(Duration since) { return Time{} + since; }

std::shared_ptr<const void> holdOf(int& let_go) {
  return {&let_go, [&let_go](const void*) { ++let_go; }};
}

TEST(BlockPool, BorrowedBytesAreReadWhereTheyLieAndGivenBackOnce) {
  BlockPool pool(1 << 20);
  std::vector<std::byte> bytes(1000, std::byte{7});
  int let_go = 0;
  {
    auto block = pool.borrow(bytes, holdOf(let_go), at(5ms));
    const auto other = block;
    EXPECT_EQ(block.view().data(), bytes.data());
    EXPECT_EQ(block.size(), 1000u);
    EXPECT_EQ(pool.oldestBorrowed(), at(5ms));
    EXPECT_EQ(pool.bytesInUse(), 0u);
    block = {};
    EXPECT_EQ(let_go, 0) << "somebody still reads it";
  }
  EXPECT_EQ(let_go, 1);
  EXPECT_EQ(pool.oldestBorrowed(), kNever);
}

TEST(BlockPool, BorrowedBytesComeHome) {
  BlockPool pool(1 << 20);
  std::vector<std::byte> bytes(1000, std::byte{7});
  int let_go = 0;
  auto old = pool.borrow(bytes, holdOf(let_go), at(5ms));
  auto young = pool.borrow(bytes, holdOf(let_go), at(6ms));
  EXPECT_EQ(pool.bringHome(at(4ms)), 0u);
  EXPECT_EQ(pool.bringHome(at(5ms)), 1u);
  EXPECT_EQ(let_go, 1);
  EXPECT_EQ(pool.oldestBorrowed(), at(6ms));
  std::fill(bytes.begin(), bytes.end(), std::byte{0xee});  // its owner uses it again
  EXPECT_EQ(std::vector(old.view().begin(), old.view().end()),
            std::vector<std::byte>(1000, std::byte{7}));
  EXPECT_EQ(young.data()[0], std::byte{0xee});
  EXPECT_EQ(pool.bytesInUse(), 4096u);
  old = {};
  young = {};
  EXPECT_EQ(let_go, 2);
  EXPECT_EQ(pool.bytesInUse(), 0u);
}

TEST(RoundBuffers, ContributionsComeInRankOrderWhateverTheArrival) {
  BlockPool pool(1 << 20);
  RoundBuffers buffers;
  const ChunkKey key{Seq{1}, SchemaHash{7}, ChunkIndex{0}};
  for (const std::uint32_t rank : {3u, 0u, 2u, 1u}) {
    buffers.keep(key, {Rank{rank}, {}, pool.allocate(10)});
  }
  const auto kept = buffers.takeContributions(key);
  ASSERT_EQ(kept.size(), 4u);
  for (std::uint32_t i = 0; i < 4; ++i) EXPECT_EQ(kept[i].rank, Rank{i});
  EXPECT_TRUE(buffers.takeContributions(key).empty());
}

TEST(RoundBuffers, ForgettingFreesOneRoundAndSchemaOnly) {
  BlockPool pool(1 << 20);
  RoundBuffers buffers;
  for (const std::uint64_t seq : {1, 2}) {
    for (const std::uint64_t schema : {7, 8}) {
      const ChunkKey key{Seq{seq}, SchemaHash{schema}, ChunkIndex{5}};
      buffers.keep(key, {Rank{0}, {}, pool.allocate(10)});
      buffers.keepResult(key, {pool.allocate(10), 1});
    }
  }
  buffers.forget(Seq{1}, SchemaHash{7});
  EXPECT_EQ(buffers.result({Seq{1}, SchemaHash{7}, ChunkIndex{5}}), nullptr);
  EXPECT_NE(buffers.result({Seq{1}, SchemaHash{8}, ChunkIndex{5}}), nullptr);
  EXPECT_NE(buffers.result({Seq{2}, SchemaHash{7}, ChunkIndex{5}}), nullptr);
  EXPECT_EQ(pool.bytesInUse(), 6u * 4096);
  buffers.clear();
  EXPECT_EQ(pool.bytesInUse(), 0u);
}

TEST(ActiveTime, AStopIsAGapAndHardlyAges) {
  ActiveTime clock;
  const auto start = clock.now();
  EXPECT_GT(start, Time{});
  std::this_thread::sleep_for(400ms);  // the stop itself, not a wait for anything
  const auto after = clock.advance();
  EXPECT_EQ(after - start, ActiveTime::kSlack);
  EXPECT_GE(clock.gap(), 400ms);
  clock.advance();
  EXPECT_EQ(clock.gap(), 0ms);
}

TEST(ActiveTime, APlannedWaitAges) {
  ActiveTime clock;
  const auto start = clock.now();
  const auto due = clock.dueIn(60ms);
  std::this_thread::sleep_for(60ms);
  EXPECT_GE(clock.advance(due) - start, 60ms);
  EXPECT_LE(clock.now() - start, 60ms + ActiveTime::kSlack);
}

TEST(RoundTrip, IsTheLeastOfTheLastMinute) {
  RoundTrip way;
  EXPECT_EQ(way.least(), Duration::zero()) << "unknown";
  way.add(300ms);  // while the process started
  EXPECT_EQ(way.least(), 300ms);
  way.add(40ms);
  way.add(90ms);
  EXPECT_EQ(way.least(), 40ms);
  for (int i = 0; i < 64; ++i) way.add(60ms);
  EXPECT_EQ(way.least(), 60ms) << "it forgets";
}

}  // namespace
}  // namespace papilio::engine
