// Sum and mean of sparse tensors. Everybody gets everybody's entries and adds them up: two steps,
// the second with (n-1) times the bytes of the own entries sent.
#pragma once

#include "process_group/collectives/submitter.hpp"

namespace papilio::pg {

// The call has completed when it returns.
WorkPtr sparseAllreduce(compat::Backend& backend, Submitter& submitter, Tensors& tensors,
                        const c10d::AllreduceOptions& opts);

}  // namespace papilio::pg
