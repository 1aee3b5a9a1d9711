// Checksum of payloads, as fast as memory gives them. Eight lanes of 16 bytes begin as zero. Of
// each 128 bytes every lane takes its 16 with one round of AES (AESENC; FIPS 197, 5.1), the bytes
// being the round's key: SubBytes, ShiftRows, MixColumns, and the bytes are added. The checksum is
// the CRC32C of the lanes followed by the bytes that are left; below 128 bytes it is that of the
// bytes alone.
//
// One changed block of 16 bytes always leaves other lanes, and so do changes of fewer than five
// bytes in two blocks that follow each other in a lane; other lanes have the same CRC32C once in
// 2^32. No defence against somebody who means to deceive: whoever sends a payload makes its
// checksum.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace papilio {

// Of `bytes`, continuing from the checksum `before` of what came first (0 to start).
std::uint32_t checksum(std::span<const std::byte> bytes, std::uint32_t before = 0);
// The twin without AES instructions, always available; equal to checksum bit for bit.
std::uint32_t checksumPortable(std::span<const std::byte> bytes, std::uint32_t before = 0);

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

// checksum() of bytes that come in steps, for who passes over them anyway.
class RunningChecksum {
 public:
  static constexpr std::size_t kStep = 128;
  void add(std::span<const std::byte> steps);  // whole ones
  // Copies them too; others may be told of the copy after end().
  void copy(std::byte* to, std::span<const std::byte> steps, Store how);
  // For a loop that takes a step by itself, as said above; on a multiple of 16.
  std::byte* lanes() {
    any_ = true;
    return lanes_.data();
  }
  // With the last bytes, however many.
  std::uint32_t end(std::span<const std::byte> rest);
  // The same, and copies them.
  std::uint32_t copyEnd(std::byte* to, std::span<const std::byte> rest, Store how);

 private:
  alignas(16) std::array<std::byte, kStep> lanes_{};
  bool any_ = false;
  bool past_ = false;
};

}  // namespace papilio
