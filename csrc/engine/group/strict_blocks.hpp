// The bytes of strict collectives: blocks are staged for others, and those that come are verified
// and put into their place, or summed.
#pragma once

#include <span>

#include "engine/group/call.hpp"
#include "engine/group/copier.hpp"

namespace papilio::engine {

class StrictBlocks {
 public:
  StrictBlocks(GroupContext& group, const Calls& calls, Copier& copier)
      : group_(group), calls_(calls), copier_(copier) {}

  // Those bytes of the piece for `to`; an empty block without memory.
  StagedBlock stage(Call& call, std::uint16_t phase, Rank to, ElementRange block);
  // One that the machine wants. False: it came damaged. Of damage to one that came earlier the
  // machine is told here.
  bool place(Call& call, Rank from, const DataHeader& header, std::span<const std::byte> payload);

 private:
  bool put(Call& call, const StrictPhase& phase, Rank from, ElementRange block,
           std::span<const std::byte> payload, const DataHeader& header);
  ContributorSet reduce(Call& call, std::uint16_t phase, ElementRange block,
                        std::span<const Summand> summands);

  GroupContext& group_;
  const Calls& calls_;
  Copier& copier_;
};

}  // namespace papilio::engine
