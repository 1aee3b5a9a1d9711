#include "engine/group/copier.hpp"

#include <algorithm>
#include <cstring>

#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

namespace {

std::size_t ranksOfHost(const GroupConfig& config) {
  if (config.options.near) return config.size;
  if (config.places.empty()) return 1;
  return std::ranges::count(config.places, config.places[config.rank.value]);
}

Store wayInto(std::uint64_t whole, std::size_t bytes) {
  return whole >= kStreamedTensor ? streamsBy(bytes) : Store::through;
}

}  // namespace

Copier::Copier(GroupContext& group)
    : group_(group), per_processor_(ranksPerProcessor(ranksOfHost(group.config))) {}

KeptChunk Copier::stage(std::span<const std::byte> bytes, IntermediateChecksums* intermediates) {
  KeptChunk out{group_.host.pool().tryAllocate(static_cast<std::uint32_t>(bytes.size()))};
  if (!out.block) return out;
  if (group_.checksums()) {
    out.checksum = staged_.copy(out.block.data(), bytes, intermediates);
  } else if (widestAes() != AesWidth::none) {  // then a checksum takes no time of its own
    copyForOthers(out.block.data(), bytes);
  } else {
    std::memcpy(out.block.data(), bytes.data(), bytes.size());
  }
  return out;
}

StagedBlock Copier::stageBlock(std::span<const std::byte> bytes) {
  if (!group_.checksums() || bytes.size() < kLeastStreamed) return {stage(bytes)};
  IntermediateChecksums intermediates{};
  return {stage(bytes, &intermediates), intermediates};
}

std::uint32_t Copier::putAndSum(std::byte* to, std::span<const std::byte> from,
                                std::uint64_t whole) {
  return copyWithChecksum(to, from, wayInto(whole, from.size()));
}

bool Copier::putIntact(std::byte* to, std::span<const std::byte> from, std::uint64_t whole,
                       const DataHeader& header) const {
  const std::uint32_t sum = header.payload_checksum;
  if (group_.checksums() && (header.flags & kHasIntermediates) != 0 &&
      widestAes() >= AesWidth::half_lines) {
    return copyIfIntact(to, from, header.intermediates, sum, wayInto(whole, from.size()));
  }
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
