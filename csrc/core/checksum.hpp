// A checksum of payloads that runs at the speed of memory. Its state is four sets of eight SIMD
// lanes of 16 bytes, which begin as zero. Blocks of 16 KiB go to the sets in turn, so that a loop
// can work on four at once. For each 128 bytes of a block, every lane of the block's set absorbs 16
// bytes as the key of one AES round (AESENC; FIPS 197, 5.1): SubBytes, ShiftRows, MixColumns, and
// then the key is added. The checksum is the CRC32C of the sets that were used, followed by the
// remaining bytes. Below 128 bytes, it is the CRC32C of the bytes alone.
//
// A change within one piece of 16 bytes always changes the state. So does a change of fewer than
// five bytes in two consecutive pieces of a lane. Different states have the same CRC32C once in
// 2^32. This is no defence against an attacker, because the sender of a payload computes its
// checksum.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

#include "core/processor.hpp"

namespace papilio {

// Of `bytes`, continuing from the checksum `before` of what came first (0 to start).
std::uint32_t checksum(std::span<const std::byte> bytes, std::uint32_t before = 0);

// Where a copy goes: through the caches of this processor, or past them, straight to memory.
enum class Store : std::uint8_t { through, past };

// Copies and returns the checksum of what was copied: no byte is read twice. Others may be told of
// the copy then.
std::uint32_t copyWithChecksum(std::byte* to, std::span<const std::byte> from,
                               Store how = Store::through);

// The same through the caches, and what `to` had goes to `before`, as `saved` says: a place can
// take bytes of which nobody knows yet whether they are right.
std::uint32_t replaceWithChecksum(std::byte* to, std::span<const std::byte> from, std::byte* before,
                                  Store saved = Store::through);

// These verify a block before the rest of the payload has been read. Each is the CRC32C of a
// block's set of lanes after that block. Only the first blocks of a payload have one.
using IntermediateChecksums = std::array<std::uint32_t, 15>;

// Copies only verified data, in a single pass: it copies one block while it checks the next.
// Returns false if `from` is corrupted, and may then have copied blocks before the corruption.
bool copyIfIntact(std::byte* to, std::span<const std::byte> from,
                  const IntermediateChecksums& intermediates, std::uint32_t sum, Store how,
                  AesWidth most = AesWidth::whole_lines);

namespace detail {
struct Pass;
}

// checksum() of bytes that come in steps, for who passes over them anyway.
class RunningChecksum {
 public:
  static constexpr std::size_t kStep = 128;
  static constexpr std::size_t kChecksumBlock = 16 * 1024;
  static constexpr std::size_t kSets = 4;

  RunningChecksum() : RunningChecksum(AesWidth::whole_lines) {}
  // With no instructions beyond those; the bits are the same.
  explicit RunningChecksum(AesWidth most) : width_(std::min(most, widestAes())) {}

  void storeIntermediatesIn(IntermediateChecksums* intermediates) {
    intermediates_ = intermediates;
  }  // before the first step

  void add(std::span<const std::byte> steps);  // whole ones
  // Copies them too; others may be told of the copy after end().
  void copy(std::byte* to, std::span<const std::byte> steps, Store how);

  // These serve a loop that performs the first steps itself. It announces how many bytes it will
  // absorb, and then gets the lanes for each offset.
  void beginWith(std::size_t bytes);
  std::byte* lanesAt(std::size_t place) { return &lanes_[place / kChecksumBlock % kSets * kStep]; }

  // With the last bytes, however many: as checksum(), copyWithChecksum(), replaceWithChecksum().
  std::uint32_t end(std::span<const std::byte> rest, std::uint32_t before = 0);
  std::uint32_t copyEnd(std::byte* to, std::span<const std::byte> rest, Store how);
  std::uint32_t replaceEnd(std::byte* to, std::span<const std::byte> rest, std::byte* before,
                           Store saved);

 private:
  friend bool copyIfIntact(std::byte*, std::span<const std::byte>, const IntermediateChecksums&,
                           std::uint32_t, Store, AesWidth);
  void advance(std::size_t bytes);
  void zeroSetsUpTo(std::size_t bytes);
  detail::Pass take(detail::Pass pass);
  std::uint32_t finish(const detail::Pass& pass, std::uint32_t crc);

  // A set is zeroed at its first block, because zeroing all would take much of a small sum's time.
  alignas(16) std::array<std::byte, kSets * kStep> lanes_;
  std::size_t taken_ = 0;
  IntermediateChecksums* intermediates_ = nullptr;
  AesWidth width_;
  bool past_ = false;
};

}  // namespace papilio
