// Finds out whether the members of a group hold replicas or sharded state. No rank can substitute
// for another's shard, so such a result must be exact or fail. All ranks issue the same calls in
// the same order, so all decide alike, including those that have just joined. Any thread may use
// this.
#pragma once

#include <atomic>
#include <cstdint>
#include <mutex>
#include <string_view>

#include "core/contributor_set.hpp"
#include "core/round_shape.hpp"
#include "engine/engine.hpp"

namespace papilio::pg {

// Is this thread within one of torch's functional collectives? DTensor calls no others.
bool inFunctionalCollective();

// Whether a group's description ("mesh_tp", "TENSOR_MODEL_PARALLEL_GROUP") implies sharded state.
bool describesSharding(std::string_view description);

// Records that this process holds a shard in one of its groups, so the job cannot continue without
// it.
void noteOwnShard();
bool hasOwnShard();

// `done`, but a result in which anybody is missing is an error that names the rank. What travels is
// as in any other call, so ranks need not agree on it.
engine::DoneFn requiringAll(engine::DoneFn done);

class ShardingSeen {
 public:
  // Returns whether the call moves sharded state. Sharded models scatter what they reduce (FSDP),
  // or make every rank the root for what it alone computes (ZeRO). From then on, their gathers and
  // broadcasts count as sharded.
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

// torch.distributed.checkpoint scatters a plan, gathers what each rank has written, and broadcasts
// the outcome. A substitute in these calls would report work that nobody did.
class ScatteredWork {
 public:
  // Takes each collective in program order. Returns true if it must not substitute.
  bool note(OpKind kind);

 private:
  std::atomic<std::size_t> remaining_{0};
};

}  // namespace papilio::pg
