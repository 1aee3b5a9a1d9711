// A block of a strict collective or of a message, ready to be sent.
#pragma once

#include <optional>

#include "core/wire.hpp"
#include "engine/memory/round_buffers.hpp"

namespace papilio::engine {

struct StagedBlock : KeptChunk {
  std::optional<IntermediateChecksums> intermediates{};

  void describeIn(DataHeader& header) const {
    header.payload_checksum = checksum;
    if (!intermediates) return;
    header.flags |= kHasIntermediates;
    header.intermediates = *intermediates;
  }
};

}  // namespace papilio::engine
