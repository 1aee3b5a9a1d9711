// Collectives of groups whose members all get the same, whoever fails (docs/protocol.md), as
// requests of the engine. Memory as in strict_requests.hpp.
#pragma once

#include <vector>

#include "process_group/collectives/strict_requests.hpp"

namespace papilio::pg {

// `outputs` by rank and of one size; none: this rank takes nothing.
engine::AllreduceRequest agreedGather(Ring ring, const RoundShape& shape, Buffer input,
                                      const std::vector<Buffer>& outputs);
// The tensor changes at the root only.
engine::AllreduceRequest agreedReduce(Ring ring, const RoundShape& shape, Buffer tensor);
engine::AllreduceRequest agreedBroadcast(Ring ring, const RoundShape& shape, Buffer tensor);
engine::AllreduceRequest agreedBarrier();

// What they give where nobody else is there: this rank's piece in every place, else nothing
// changes.
void answerAlone(const engine::AllreduceRequest& request);

}  // namespace papilio::pg
