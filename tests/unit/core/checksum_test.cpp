// The payload checksum: against AES as FIPS 197 tells it, its loops against each other, and the
// damage it must see.
#include "core/checksum.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <random>
#include <vector>

#include "core/crc32c.hpp"

namespace papilio {
namespace {

using Bytes = std::vector<std::byte>;

Bytes randomBytes(std::size_t size, unsigned seed) {
  std::mt19937 random(seed);
  Bytes out(size);
  for (auto& byte : out) byte = static_cast<std::byte>(random());
  return out;
}

unsigned times(unsigned a, unsigned b) {  // in the field of AES, bit by bit
  unsigned out = 0;
  for (; b != 0; b >>= 1, a = (a << 1) ^ ((a & 0x80) != 0 ? 0x11b : 0)) out ^= (b & 1) != 0 ? a : 0;
  return out;
}

unsigned substitute(unsigned byte) {  // SubBytes, 5.1.1
  unsigned inverse = 0;
  while (byte != 0 && times(byte, inverse) != 1) ++inverse;
  unsigned out = 0;
  for (unsigned bit = 0; bit < 8; ++bit) {
    unsigned sum = 0x63u >> bit;
    for (const unsigned other : {0u, 4u, 5u, 6u, 7u}) sum ^= inverse >> ((bit + other) % 8);
    out |= (sum & 1) << bit;
  }
  return out;
}

// One round of the cipher, byte by byte; byte r + 4 c is row r of column c.
Bytes aesRound(const Bytes& state, const Bytes& key) {
  static const auto substitutes = [] {
    std::array<unsigned, 256> all{};
    for (unsigned byte = 0; byte < all.size(); ++byte) all[byte] = substitute(byte);
    return all;
  }();
  constexpr unsigned kMix[4][4] = {{2, 3, 1, 1}, {1, 2, 3, 1}, {1, 1, 2, 3}, {3, 1, 1, 2}};
  Bytes out(16);
  for (unsigned column = 0; column < 4; ++column) {
    for (unsigned row = 0; row < 4; ++row) {
      unsigned sum = static_cast<unsigned>(key[row + 4 * column]);
      for (unsigned from = 0; from < 4; ++from) {
        const auto shifted = state[from + 4 * ((column + from) % 4)];
        sum ^= times(substitutes[static_cast<unsigned>(shifted)], kMix[row][from]);
      }
      out[row + 4 * column] = static_cast<std::byte>(sum);
    }
  }
  return out;
}

Bytes hex(const char* digits) {
  Bytes out;
  for (; *digits != 0; digits += 2) {
    out.push_back(static_cast<std::byte>(std::stoi(std::string(digits, 2), nullptr, 16)));
  }
  return out;
}

// FIPS 197, appendix B: round 1 of the example.
TEST(Checksum, TheTestsRoundIsThatOfTheStandard) {
  EXPECT_EQ(
      aesRound(hex("193de3bea0f4e22b9ac68d2ae9f84808"), hex("a0fafe1788542cb123a339392a6c7605")),
      hex("a49c7ff2689f352b6b5bea43026a5049"));
}

constexpr std::size_t kChecksumBlock = 16 * 1024;

IntermediateChecksums intermediatesOf(std::span<const std::byte> bytes,
                                      AesWidth width = AesWidth::whole_lines) {
  IntermediateChecksums intermediates{};
  RunningChecksum sum(width);
  sum.storeIntermediatesIn(&intermediates);
  EXPECT_EQ(sum.end(bytes), checksum(bytes));
  return intermediates;
}

TEST(Checksum, IsWhatItsHeaderSays) {
  const Bytes bytes = randomBytes(5 * kChecksumBlock + 300, 1);
  const IntermediateChecksums intermediates = intermediatesOf(bytes);
  Bytes sets(4 * std::size_t{128});
  for (std::size_t at = 0; at + 128 <= bytes.size(); at += 128) {
    for (std::size_t block = 0; block < 128; block += 16) {
      std::byte* lane = &sets[at / kChecksumBlock % 4 * 128 + block];
      const std::byte* data = &bytes[at + block];
      std::ranges::copy(aesRound({lane, lane + 16}, {data, data + 16}), lane);
    }
    if ((at + 128) % kChecksumBlock == 0) {
      EXPECT_EQ(intermediates[at / kChecksumBlock],
                crc32c({&sets[at / kChecksumBlock % 4 * 128], 128}));
    }
    const auto taken =
        std::span(sets).first(128 * std::min<std::size_t>(at / kChecksumBlock + 1, 4));
    for (const std::size_t rest : {0, 44}) {
      ASSERT_EQ(checksum({bytes.data(), at + 128 + rest}),
                crc32c({&bytes[at + 128], rest}, crc32c(taken)))
          << at << " and " << rest;
    }
  }
  EXPECT_EQ(checksum({bytes.data(), 127}), crc32c({bytes.data(), 127}));
  EXPECT_EQ(checksum({}), 0u);
}

// With the loops of each kind of processor that this one can run.
using ChecksumLoops = ::testing::TestWithParam<AesWidth>;
INSTANTIATE_TEST_SUITE_P(Widths, ChecksumLoops,
                         ::testing::Values(AesWidth::none, AesWidth::blocks, AesWidth::half_lines,
                                           AesWidth::whole_lines));

// Short sizes, and those around the end of each block up to the ninth.
std::vector<std::size_t> sizes() {
  std::vector<std::size_t> out;
  for (std::size_t size = 0; size < 5200; size += size < 600 ? 1 : 37) out.push_back(size);
  for (std::size_t end = kChecksumBlock; end <= 9 * kChecksumBlock; end += kChecksumBlock) {
    out.insert(out.end(), {end - 128, end - 1, end, end + 1, end + 300});
  }
  return out;
}

// So many bytes behind the first line that begins in it. Only whole lines go past the caches.
std::size_t behindALine(const Bytes& room, std::size_t behind) {
  return -reinterpret_cast<std::uintptr_t>(room.data()) % 64 + behind;
}

TEST_P(ChecksumLoops, AgreeAndCopyAtAllLengthsAndOffsets) {
  const Bytes bytes = randomBytes(10 * kChecksumBlock, 3);
  for (const std::size_t size : sizes()) {
    const std::span<const std::byte> part(bytes.data() + size % 67, size);
    ASSERT_EQ(RunningChecksum(GetParam()).end(part, 0x12345678), checksum(part, 0x12345678));
    for (const Store how : {Store::through, Store::past}) {
      for (const std::size_t behind : {0, 3, 16, 32}) {
        Bytes copy(size + 300, std::byte{0xee}), wanted = copy;
        const std::size_t at = behindALine(copy, behind);
        std::ranges::copy(part, &wanted[at]);
        ASSERT_EQ(RunningChecksum(GetParam()).copyEnd(&copy[at], part, how), checksum(part));
        ASSERT_TRUE(copy == wanted) << size << " bytes, " << behind;
      }
    }
  }
}

TEST_P(ChecksumLoops, CopyWhatIsIntactAtAllLengthsAndOffsets) {
  const Bytes bytes = randomBytes(22 * kChecksumBlock, 5);
  auto all = sizes();
  all.insert(all.end(), {15 * kChecksumBlock, 15 * kChecksumBlock + 1, 16 * kChecksumBlock,
                         21 * kChecksumBlock + 5});
  for (const std::size_t size : all) {
    const std::span<const std::byte> part(bytes.data() + size % 67, size);
    const IntermediateChecksums intermediates = intermediatesOf(part);
    ASSERT_EQ(intermediatesOf(part, GetParam()), intermediates) << size;
    for (const Store how : {Store::through, Store::past}) {
      for (const std::size_t behind : {0, 3, 32}) {
        Bytes copy(size + 300, std::byte{0xee}), wanted = copy;
        const std::size_t at = behindALine(copy, behind);
        std::ranges::copy(part, &wanted[at]);
        ASSERT_TRUE(copyIfIntact(&copy[at], part, intermediates, checksum(part), how, GetParam()));
        ASSERT_TRUE(copy == wanted) << size << " bytes, " << behind;
      }
    }
  }
}

TEST_P(ChecksumLoops, CopyNothingFromADamagedBlockOn) {
  const Bytes bytes = randomBytes(17 * kChecksumBlock + 77, 6);
  const IntermediateChecksums intermediates = intermediatesOf(bytes);
  for (std::size_t block = 0; block < bytes.size(); block += kChecksumBlock) {
    for (const std::size_t hit : {block, std::min(block + kChecksumBlock, bytes.size()) - 1}) {
      Bytes damaged = bytes;
      damaged[hit] ^= std::byte{4};
      for (const std::size_t behind : {0, 3}) {
        Bytes room(bytes.size() + 300);
        std::byte* copy = &room[behindALine(room, behind)];
        ASSERT_FALSE(
            copyIfIntact(copy, damaged, intermediates, checksum(bytes), Store::past, GetParam()));
        for (std::size_t k = 0; k < bytes.size(); ++k) {
          if (copy[k] == std::byte{0} || (k < block && copy[k] == bytes[k])) continue;
          FAIL() << "byte " << k << " after damage to " << hit;
        }
      }
    }
  }
}

TEST_P(ChecksumLoops, ReplaceAndSaveAtAllLengthsAndOffsets) {
  const Bytes bytes = randomBytes(10 * kChecksumBlock, 3),
              all_old = randomBytes(10 * kChecksumBlock, 4);
  for (const std::size_t size : sizes()) {
    const std::span<const std::byte> part(bytes.data() + size % 67, size);
    const Bytes old(all_old.data(), &all_old[size + 300]);
    const std::size_t at = size % 61;
    for (const Store how : {Store::through, Store::past}) {
      for (const std::size_t behind : {0, 3, 16}) {
        Bytes place = old, saved(old.size()), replaced = old, kept(old.size());
        const std::size_t room = behindALine(saved, behind);
        std::ranges::copy(part, &replaced[at]);
        std::copy_n(&old[at], size, &kept[room]);
        ASSERT_EQ(RunningChecksum(GetParam()).replaceEnd(&place[at], part, &saved[room], how),
                  checksum(part));
        ASSERT_TRUE(place == replaced && saved == kept) << size << " bytes, " << behind;
      }
    }
  }
}

// Four blocks at once may begin with any set of lanes.
TEST_P(ChecksumLoops, GoOnInAnyBlock) {
  const Bytes bytes = randomBytes(10 * kChecksumBlock + 77, 8);
  for (std::size_t first = 0; first <= 5 * kChecksumBlock; first += kChecksumBlock / 2) {
    RunningChecksum sum(GetParam());
    Bytes copy(bytes.size());
    sum.copy(copy.data(), std::span(bytes).first(first), Store::past);
    ASSERT_EQ(sum.copyEnd(&copy[first], std::span(bytes).subspan(first), Store::through),
              checksum(bytes));
    ASSERT_TRUE(copy == bytes) << first;
  }
}

// How source and copy lie to each other decides how they are copied past the caches.
TEST_P(ChecksumLoops, CopyBetweenAllPlacesInAPage) {
  constexpr std::size_t kPage = 4096;
  const Bytes bytes = randomBytes(2 * kPage + 77, 7);
  Bytes room(4 * kPage);
  for (std::size_t behind = 0; behind < kPage; behind += behind < 256 ? 8 : 120) {
    for (const std::size_t size : {0UL, 127UL, 128UL, 256UL, 300UL, bytes.size()}) {
      std::fill(room.begin(), room.end(), std::byte{0xee});
      const auto apart = static_cast<std::size_t>(bytes.data() - room.data()) + behind;
      std::byte* to = room.data() + apart % kPage;
      const std::span<const std::byte> part(bytes.data(), size);
      ASSERT_EQ(RunningChecksum(GetParam()).copyEnd(to, part, Store::past), checksum(part)) << size;
      ASSERT_TRUE(std::equal(part.begin(), part.end(), to)) << size << " bytes, " << behind;
      const auto foreign = std::count(room.begin(), room.end(), std::byte{0xee});
      const auto own = std::count(part.begin(), part.end(), std::byte{0xee});
      ASSERT_EQ(foreign - own, static_cast<std::ptrdiff_t>(room.size() - size));
    }
  }
}

TEST(Checksum, IsTheSameInSteps) {
  const Bytes bytes = randomBytes(5 * RunningChecksum::kStep, 6);
  for (std::size_t size = 0; size <= bytes.size(); ++size) {
    const std::span<const std::byte> all(bytes.data(), size);
    for (std::size_t first = 0; first <= size; first += RunningChecksum::kStep) {
      RunningChecksum sum;
      sum.add(all.first(first));
      ASSERT_EQ(sum.end(all.subspan(first)), checksum(all)) << first << " of " << size;
      for (const Store how : {Store::through, Store::past}) {
        for (const std::size_t offset : {0, 1}) {  // past the caches 16 bytes have to be aligned
          alignas(16) std::array<std::byte, 6 * RunningChecksum::kStep> copy{};
          RunningChecksum copied;
          copied.copy(copy.data() + offset, all.first(first), how);
          ASSERT_EQ(copied.end(all.subspan(first)), checksum(all)) << first << " of " << size;
          ASSERT_TRUE(
              std::equal(copy.begin() + offset, copy.begin() + offset + first, all.begin()));
          for (std::size_t i = offset + first; i < copy.size(); ++i)
            ASSERT_EQ(copy[i], std::byte{});
        }
      }
    }
  }
}

TEST(Checksum, SeesEveryFlippedBitAndAByteThatIsStuck) {
  const Bytes good = randomBytes(1024 + 20, 4);
  const std::uint32_t expected = checksum(good);
  for (std::size_t bit = 0; bit < 8 * good.size(); ++bit) {
    Bytes bad = good;
    bad[bit / 8] ^= std::byte{1} << bit % 8;
    ASSERT_NE(checksum(bad), expected) << "bit " << bit;
    // The same bit of each later word, cache line and so on: a line of the memory bus.
    for (const std::size_t step : {8, 16, 64, 128}) {
      for (std::size_t at = bit / 8 + step; at < bad.size(); at += step) {
        bad[at] ^= std::byte{1} << bit % 8;
      }
      ASSERT_NE(checksum(bad), expected) << "bit " << bit << " every " << step << " bytes";
    }
  }
}

TEST(Checksum, SeesPartsThatChangedPlaces) {
  const Bytes good = randomBytes(8 * kChecksumBlock, 5);
  const std::uint32_t expected = checksum(good);
  for (const std::size_t part :
       {4UL, 16UL, 64UL, 128UL, 1024UL, kChecksumBlock, 4 * kChecksumBlock}) {
    for (std::size_t at = part; at + part <= good.size(); at += at < 4096 ? part : 1024) {
      Bytes bad = good;
      const auto second = bad.begin() + static_cast<std::ptrdiff_t>(at);
      std::swap_ranges(bad.begin(), bad.begin() + static_cast<std::ptrdiff_t>(part), second);
      ASSERT_NE(checksum(bad), expected) << part << " bytes from " << at;
    }
  }
}

}  // namespace
}  // namespace papilio
