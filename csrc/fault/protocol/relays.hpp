// Assigns the relays of a hierarchical all-reduce (docs/adr/0012). A relay sums its host's
// contributions to one reducer on another host, and forwards that reducer's results.
#pragma once

#include <cstdint>
#include <vector>

#include "core/contributor_set.hpp"

namespace papilio::fault::protocol {

class Relays {
 public:
  Relays() = default;  // every rank sends directly
  // Ranks with equal numbers in `hosts` share a host.
  Relays(const std::vector<std::uint32_t>& hosts, const ContributorSet& absent);

  bool empty() const { return table_.empty(); }
  // The rank through which `sender` reaches `reducer`. That is the reducer if there is no relay.
  Rank between(Rank sender, Rank reducer) const {
    return empty() ? reducer : table_[host_[sender.value] * host_.size() + reducer.value];
  }
  ContributorSet hostOf(Rank rank) const {
    return empty() ? only(rank) : members_[host_[rank.value]];
  }

 private:
  std::vector<std::size_t> host_;        // by rank
  std::vector<ContributorSet> members_;  // by host
  std::vector<Rank> table_;              // by host, then by reducer
};

// A relay may become the reducer of the same chunk, so it stores the inputs and the output of its
// partial sum under a separate index. That index never appears in a message.
inline constexpr std::uint32_t kRelaySlotBit = 1U << 31;
constexpr ChunkIndex relaySlot(ChunkIndex chunk) { return ChunkIndex{chunk.value | kRelaySlotBit}; }
constexpr bool isRelaySlot(ChunkIndex slot) { return (slot.value & kRelaySlotBit) != 0; }
constexpr ChunkIndex chunkOf(ChunkIndex slot) { return ChunkIndex{slot.value & ~kRelaySlotBit}; }

}  // namespace papilio::fault::protocol
