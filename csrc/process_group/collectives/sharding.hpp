// Do the members of a group hold replicas, or different parts of one thing? Then nobody can stand
// in for a missing one: the value has to be exact, or there is none. All ranks issue the same calls
// in the same order, so all decide alike, also those that have just come in. Any thread.
#pragma once

#include <cstdint>
#include <mutex>
#include <string_view>

#include "core/contributor_set.hpp"
#include "core/round_shape.hpp"
#include "engine/engine.hpp"

namespace papilio::pg {

// Is this thread within one of torch's functional collectives? DTensor calls no others.
bool inFunctionalCollective();

// Does the description of a group ("mesh_tp", "TENSOR_MODEL_PARALLEL_GROUP") say that it has parts?
bool describesSharding(std::string_view description);

// This process has a part of its own, in any of its groups: without it the job is over.
void noteOwnShard();
bool hasOwnShard();

// `done`, but a result in which anybody is missing is an error that names the rank. What travels is
// as in any other call, so ranks need not agree on it.
engine::DoneFn requiringAll(engine::DoneFn done);

class ShardingSeen {
 public:
  // Returns whether that call is of parts. Sharded models scatter what they reduce (FSDP), or every
  // rank is the root for what it alone computes (ZeRO); from then on their gathers and broadcasts
  // are of parts.
  bool note(const RoundShape& shape, std::uint32_t size) {
    const std::lock_guard lock(mutex_);
    const bool moves = shape.kind == OpKind::broadcast;
    if (shape.kind == OpKind::reduce_scatter) scatters_ = true;
    if (moves || shape.kind == OpKind::reduce) roots_.insert(Rank{shape.root});
    const bool parts = scatters_ || roots_.count() == size;
    if (parts) noteOwnShard();
    return parts && (moves || shape.kind == OpKind::allgather);
  }
  // A new view begins, and with it what all of its members have seen.
  void forget() {
    const std::lock_guard lock(mutex_);
    scatters_ = false;
    roots_ = {};
  }

 private:
  std::mutex mutex_;
  bool scatters_ = false;
  ContributorSet roots_;
};

}  // namespace papilio::pg
