#include "process_group/collectives/scratch.hpp"

#include <gtest/gtest.h>

#include <cstring>
#include <fstream>
#include <vector>

namespace papilio::pg {
namespace {

constexpr std::uint64_t kMiB = 1 << 20;

std::uint64_t mapped() {  // bytes of this process
  std::uint64_t pages = 0;
  std::ifstream("/proc/self/statm") >> pages;
  return pages * 4096;
}

TEST(Scratch, TheNextOneGetsWhatWasGivenBack) {
  const std::byte* first = makeScratch(3 * kMiB).get();
  auto again = makeScratch(3 * kMiB);
  EXPECT_EQ(again.get(), first);
  auto other = makeScratch(3 * kMiB);
  std::memset(again.get(), 1, 3 * kMiB);
  std::memset(other.get(), 2, 3 * kMiB);
  EXPECT_EQ(again.get()[3 * kMiB - 1], std::byte{1}) << "two at a time are two";
}

TEST(Scratch, LittleIsNotTakenFromMuch) {
  const std::byte* large = makeScratch(30 * kMiB).get();
  EXPECT_NE(makeScratch(2 * kMiB).get(), large);
  EXPECT_EQ(makeScratch(30 * kMiB).get(), large);
}

TEST(Scratch, MostOfWhatWasNeededOnceGoesBack) {
  const std::uint64_t before = mapped();
  std::vector<Scratch> all;
  for (int k = 0; k < 10; ++k) all.push_back(makeScratch(40 * kMiB));
  all.push_back(makeScratch(300 * kMiB));
  EXPECT_GE(mapped(), before + 600 * kMiB);
  all.clear();
  EXPECT_LE(mapped(), before + 80 * kMiB);
}

}  // namespace
}  // namespace papilio::pg
