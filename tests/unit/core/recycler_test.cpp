#include "core/recycler.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

namespace papilio {
namespace {

TEST(Recycler, GivesOutAgainWhatCameBack) {
  Recycler memory;
  void* first = memory.allocate(100);
  memory.deallocate(first, 100);
  EXPECT_EQ(memory.idle(), 128u);
  void* larger = memory.allocate(200);
  EXPECT_NE(larger, first);
  EXPECT_EQ(memory.allocate(70), first) << "of the same size class";
  EXPECT_EQ(memory.idle(), 0u);
  memory.deallocate(first, 70);
  memory.deallocate(larger, 200);
}

// Also in the classes' limits: what is written there must not reach the next block.
TEST(Recycler, HasRoomForWhatWasAskedFor) {
  Recycler memory;
  std::vector<std::pair<std::byte*, std::size_t>> blocks;
  for (int turn = 0; turn < 2; ++turn) {
    for (std::size_t bytes = 1; bytes <= (4U << 20); bytes = bytes * 2 + (bytes % 3)) {
      for (const std::size_t size : {bytes, bytes + 1}) {
        auto* at = static_cast<std::byte*>(memory.allocate(size));
        std::fill_n(at, size, static_cast<std::byte>(blocks.size()));
        blocks.emplace_back(at, size);
      }
    }
    for (std::size_t k = 0; k < blocks.size(); ++k) {
      const auto [at, size] = blocks[k];
      ASSERT_EQ(std::count(at, at + size, static_cast<std::byte>(k)), size);
      memory.deallocate(at, size);
    }
    blocks.clear();
  }
}

TEST(Recycler, KeepsOnlySoMuch) {
  Recycler memory;
  std::vector<void*> blocks;
  for (int k = 0; k < 100; ++k) blocks.push_back(memory.allocate(100'000));
  for (void* block : blocks) memory.deallocate(block, 100'000);
  EXPECT_GT(memory.idle(), Recycler::kMostIdle / 2);
  EXPECT_LE(memory.idle(), Recycler::kMostIdle);
}

TEST(Recycler, HeedsAlignment) {
  Recycler memory;
  for (const std::size_t alignment : {8, 16, 64, 4096}) {
    void* block = memory.allocate(10, alignment);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(block) % alignment, 0u);
    memory.deallocate(block, 10, alignment);
  }
}

TEST(Recycler, MakesObjects) {
  Recycler memory;
  const auto count = std::make_shared<int>(1);
  auto held = makeRecycled<std::shared_ptr<int>>(&memory, count);
  EXPECT_EQ(count.use_count(), 2);
  held.reset();
  EXPECT_EQ(count.use_count(), 1);
  EXPECT_GT(memory.idle(), 0u);
}

TEST(Recycler, LivesAsLongAsWhatIsSharedOfIt) {
  auto memory = std::make_shared<Recycler>();
  const std::weak_ptr<Recycler> watch = memory;
  auto shared = std::allocate_shared<int>(KeptAlive<int>(std::move(memory)), 7);
  EXPECT_EQ(*shared, 7);
  EXPECT_FALSE(watch.expired());
  shared.reset();
  EXPECT_TRUE(watch.expired());
}

}  // namespace
}  // namespace papilio
