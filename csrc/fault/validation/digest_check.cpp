#include "fault/validation/digest_check.hpp"

namespace papilio::fault {

Rank DigestCheck::watched(const Layout& layout, Seq seq) {
  if (layout.chunkCount() <= 1) return layout.owner(ChunkIndex{0});
  return Rank{static_cast<std::uint32_t>(seq.value % layout.groupSize())};
}

}  // namespace papilio::fault
