// Copies for others to read: the same bytes whichever way they take, and the way that is faster.
#include "engine/memory/staged_copy.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "engine/memory/cpu_limits.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {
namespace {

using namespace std::chrono_literals;

TEST(StagedCopy, CopiesAllBytesAndNoMore) {
  constexpr std::size_t kMost = 200'000, kBehind = 256;
  std::vector<std::byte> from(kMost + 64);
  for (std::size_t i = 0; i < from.size(); ++i) from[i] = static_cast<std::byte>(i * 37 >> 3);
  std::vector<std::byte> to(kMost + 64 + kBehind);
  for (const bool past : {false, true}) {
    for (const std::size_t size : {0, 1, 127, 128, 4096, 32'768, 65'535, 65'536, 65'700, 200'000}) {
      for (const std::size_t offset : {0, 4, 64}) {
        StagedCopy staged;
        for (int k = 0; k < 20; ++k) {  // some of them compare
          if (past) staged.learn(9us, 1us);
          std::ranges::fill(to, std::byte{0xee});
          const std::span part(from.data() + offset, size);
          ASSERT_EQ(staged.copy(to.data() + offset, part), checksum(part)) << size;
          ASSERT_TRUE(std::ranges::equal(part, std::span(to.data() + offset, size))) << size;
          const auto wrong = std::count_if(to.begin(), to.end(),
                                           [](std::byte byte) { return byte != std::byte{0xee}; });
          ASSERT_LE(wrong, static_cast<std::ptrdiff_t>(size)) << size << " from " << offset;
        }
      }
    }
  }
}

using Use = StagedCopy::Use;
constexpr bool kAmd = true, kOthers = false;

// Of a large copy, when lines have long taken so many times as long through the caches.
Store wayAfter(double times, std::size_t ranks_per_processor, Use use, bool amd) {
  StagedCopy staged(StagedCopy::ruleFor(ranks_per_processor, use, amd));
  const std::chrono::nanoseconds through(static_cast<int>(times * 1000));
  for (int k = 0; k < 20; ++k) staged.learn(through, 1us);
  return staged.wayOf(1 << 20);
}

TEST(StagedCopy, TakesTheWayOfStreamsWhereRanksShareProcessors) {
  const std::size_t processors = usableProcessors();
  for (const std::size_t ranks : {1UL, processors, 2 * processors - 1}) {
    EXPECT_EQ(StagedCopy(ranksPerProcessor(ranks), Use::few).wayOf(1 << 20), Store::through);
  }
  const StagedCopy crowded(ranksPerProcessor(2 * processors), Use::few);
  EXPECT_EQ(crowded.wayOf(1 << 20), streamsBy(1 << 20));
  EXPECT_EQ(crowded.wayOf(4096), Store::through);
  EXPECT_EQ(wayAfter(1, 2, Use::few, kAmd), streamsBy(1 << 20));
  EXPECT_EQ(wayAfter(1, 2, Use::few, kOthers), streamsBy(1 << 20));
  EXPECT_EQ(wayAfter(1, 2, Use::stream, kOthers), streamsBy(1 << 20));
}

TEST(StagedCopy, StreamsOnAmdStayInTheCachesWhileTheseHoldTheBlocksOfAll) {
  EXPECT_EQ(wayAfter(2, 2, Use::stream, kAmd), Store::through);
  EXPECT_EQ(wayAfter(3, 2, Use::stream, kAmd), Store::past);
  EXPECT_EQ(wayAfter(3, 1, Use::stream, kAmd), Store::through);
}

TEST(StagedCopy, FewCopiesOnAmdTellOfAFarReaderSooner) {
  EXPECT_EQ(wayAfter(1.8, 1, Use::few, kAmd), Store::through);
  EXPECT_EQ(wayAfter(2.2, 1, Use::few, kAmd), Store::past);
  EXPECT_EQ(wayAfter(3, 1, Use::few, kOthers), Store::through);
}

TEST(StagedCopy, GoesPastWhenHalfOfTheReadersAreFar) {
  StagedCopy staged;
  for (int k = 0; k < 20; ++k) staged.learn(k % 2 == 0 ? 50us : 11us, 10us);
  EXPECT_EQ(staged.way(), Store::past);
}

TEST(StagedCopy, TakesTheWayThatIsClearlyFaster) {
  StagedCopy staged;
  EXPECT_EQ(staged.way(), Store::through);
  for (int k = 0; k < 10; ++k) staged.learn(13us, 10us);  // the reader gains more from the caches
  EXPECT_EQ(staged.way(), Store::through);
  for (int k = 0; k < 6; ++k) staged.learn(40us, 10us);
  EXPECT_EQ(staged.way(), Store::past);
  staged.learn(10us, 5ms);  // interrupted: says nothing
  EXPECT_EQ(staged.way(), Store::past);
  // The process has moved; lines are slow only because they went past the caches.
  for (int k = 0; k < 12; ++k) staged.learn(32us, 10us);
  EXPECT_EQ(staged.way(), Store::through);
  staged.learn(5ms, 10us);
  EXPECT_EQ(staged.way(), Store::through);
}

}  // namespace
}  // namespace papilio::engine
