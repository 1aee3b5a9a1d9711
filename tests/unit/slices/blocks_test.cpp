#include "slices/blocks.hpp"

#include <gtest/gtest.h>

#include <array>

namespace papilio::slices {
namespace {

// The pool never touches its memory, so one byte stands for each block.
struct BlockPool : ::testing::Test {
  std::array<std::byte, 16> memory{};
  std::size_t allocations = 0;
  bool has_memory = true;
  Blocks blocks{
      [this](std::size_t, Place) { return has_memory ? &memory.at(allocations++) : nullptr; }};
};

TEST_F(BlockPool, AReturnedBlockIsReusedForTheSameSizeAndPlace) {
  const std::byte* first = blocks.lease(100, Place::pinned)->data;
  const Lease smaller = blocks.lease(99, Place::pinned);
  const Lease on_device = blocks.lease(100, Place::device);
  EXPECT_EQ(smaller->bytes, 99U);
  EXPECT_EQ(on_device->place, Place::device);
  EXPECT_EQ(blocks.lease(100, Place::pinned)->data, first);
  EXPECT_EQ(allocations, 3U);
}

TEST_F(BlockPool, ACopyOfALeaseQuarantinesItsBlock) {
  Lease lease = blocks.lease(100, Place::device);
  const std::byte* first = lease->data;
  Lease of_a_transfer = lease;
  lease.reset();
  lease = blocks.lease(100, Place::device);
  EXPECT_NE(lease->data, first);
  of_a_transfer.reset();
  EXPECT_EQ(blocks.lease(100, Place::device)->data, first);
}

TEST_F(BlockPool, EachPlaceHasItsOwnLimit) {
  constexpr std::size_t kHalf = Blocks::kMostBytesPerPlace / 2;
  const Lease first = blocks.lease(kHalf, Place::pinned);
  Lease second = blocks.lease(kHalf, Place::pinned);
  EXPECT_TRUE(first && second);
  EXPECT_FALSE(blocks.lease(1, Place::pinned));
  EXPECT_FALSE(blocks.lease(SIZE_MAX, Place::device));
  EXPECT_TRUE(blocks.lease(2 * kHalf, Place::device));
  second.reset();
  EXPECT_TRUE(blocks.lease(kHalf, Place::pinned));
  EXPECT_EQ(allocations, 3U);
}

TEST_F(BlockPool, AFailedAllocationDoesNotCountTowardsTheLimit) {
  has_memory = false;
  EXPECT_FALSE(blocks.lease(Blocks::kMostBytesPerPlace, Place::device));
  has_memory = true;
  EXPECT_TRUE(blocks.lease(Blocks::kMostBytesPerPlace, Place::device));
}

}  // namespace
}  // namespace papilio::slices
