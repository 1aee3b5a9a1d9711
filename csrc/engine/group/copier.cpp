#include "engine/group/copier.hpp"

#include <cstring>

#include "engine/stream_copy.hpp"

namespace papilio::engine {

// What is staged goes past the caches whatever smaller copies do: of a large tensor, it has left
// them before the other ranks read it.
bool Copier::streams(std::uint64_t whole) const {
  if (whole < kStreamedTensor || streamsBy() != Store::past) return false;
  for (std::uint32_t r = 0; r < group_.config.size; ++r) {
    const bool reads = Rank{r} != group_.config.rank && !group_.machine->members().gone(Rank{r});
    if (reads && !group_.host.readsInPlace(group_.peers[r])) return false;
  }
  return true;
}

KeptChunk Copier::stage(std::span<const std::byte> bytes, std::uint64_t whole) {
  KeptChunk out{group_.host.pool().tryAllocate(static_cast<std::uint32_t>(bytes.size()))};
  if (!out.block) return out;
  if (group_.checksums()) {
    out.checksum = copyForOthers(out.block.data(), bytes, whole);
  } else {
    std::memcpy(out.block.data(), bytes.data(), bytes.size());
  }
  return out;
}

std::uint32_t Copier::copyForOthers(std::byte* to, std::span<const std::byte> from,
                                    std::uint64_t whole) {
  return streams(whole) ? copyWithChecksum(to, from, Store::past) : staged_.copy(to, from);
}

std::uint32_t Copier::putAndSum(std::byte* to, std::span<const std::byte> from,
                                std::uint64_t whole) {
  return copyWithChecksum(to, from, whole >= kStreamedTensor ? streamsBy() : Store::through);
}

bool Copier::putIntact(std::byte* to, std::span<const std::byte> from, std::uint64_t whole,
                       std::uint32_t sum) const {
  if (group_.checksums() && checksum(from) != sum) return false;
  copyIntoTensor(to, from, whole);
  return true;
}

}  // namespace papilio::engine
