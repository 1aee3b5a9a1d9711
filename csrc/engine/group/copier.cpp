#include "engine/group/copier.hpp"

#include <algorithm>
#include <cstring>

#include "engine/stream_copy.hpp"

namespace papilio::engine {

namespace {

std::size_t ranksOfHost(const GroupConfig& config) {
  if (config.options.near) return config.size;
  if (config.places.empty()) return 1;
  return std::ranges::count(config.places, config.places[config.rank.value]);
}

}  // namespace

Copier::Copier(GroupContext& group)
    : group_(group), per_processor_(ranksPerProcessor(ranksOfHost(group.config))) {}

KeptChunk Copier::stage(std::span<const std::byte> bytes) {
  KeptChunk out{group_.host.pool().tryAllocate(static_cast<std::uint32_t>(bytes.size()))};
  if (!out.block) return out;
  if (group_.checksums()) {
    out.checksum = copyForOthers(out.block.data(), bytes);
  } else if (widestAes() != AesWidth::none) {  // then a checksum takes no time of its own
    copyForOthers(out.block.data(), bytes);
  } else {
    std::memcpy(out.block.data(), bytes.data(), bytes.size());
  }
  return out;
}

std::uint32_t Copier::putAndSum(std::byte* to, std::span<const std::byte> from,
                                std::uint64_t whole) {
  const Store how = whole >= kStreamedTensor ? streamsBy(from.size()) : Store::through;
  return copyWithChecksum(to, from, how);
}

bool Copier::putIntact(std::byte* to, std::span<const std::byte> from, std::uint64_t whole,
                       std::uint32_t sum) const {
  if (group_.checksums() && checksum(from) != sum) return false;
  copyIntoTensor(to, from, whole);
  return true;
}

bool Copier::putAndSave(std::byte* to, std::span<const std::byte> from, std::byte* before,
                        std::uint32_t sum) const {
  const Store saved = streamsBy(from.size());
  if (group_.checksums()) return replaceWithChecksum(to, from, before, saved) == sum;
  streamCopy(before, to, from.size());
  std::memcpy(to, from.data(), from.size());
  return true;
}

}  // namespace papilio::engine
