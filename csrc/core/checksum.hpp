// Checksum of payloads, as fast as memory gives them. There are four sets of eight lanes of 16
// bytes, which begin as zero. Bands of 16 KiB go to the sets in turn, so that a loop can work on
// four at once. Of each 128 bytes of a band every lane of its set takes its 16 with one round of
// AES (AESENC; FIPS 197, 5.1), the bytes being the round's key: SubBytes, ShiftRows, MixColumns,
// and the bytes are added. The checksum is the CRC32C of the sets that have taken something,
// followed by the bytes that are left; below 128 bytes it is that of the bytes alone.
//
// One changed block of 16 bytes always leaves other lanes, and so do changes of fewer than five
// bytes in two blocks that follow each other in a lane; other lanes have the same CRC32C once in
// 2^32. No defence against somebody who means to deceive: whoever sends a payload makes its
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

// What lets a band count before the rest has been read: the CRC32C of its set of lanes after it.
// For the first bands of a payload; what follows has only the checksum.
using IntermediateChecksums = std::array<std::uint32_t, 15>;

// Copies only what has proved right, and yet in one pass: a band while the next one is checked.
// False: `from` is damaged; some of the bands before the damage may have been copied.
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

  // For a loop that takes the first steps by itself, as said above: how many bytes it is going to
  // take, and then the lanes of the byte at each place.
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

  // A set is zeroed when its first band comes: all of them would be much of a small sum's time.
  alignas(16) std::array<std::byte, kSets * kStep> lanes_;
  std::size_t taken_ = 0;
  IntermediateChecksums* intermediates_ = nullptr;
  AesWidth width_;
  bool past_ = false;
};

}  // namespace papilio
