// Decides whether a collective may continue without a rank. That depends on the mode, and on
// whether the program holds replicas or shards.
#pragma once

#include <pthread.h>

#include <atomic>

#include "process_group/collectives/program_state.hpp"
#include "process_group/collectives/sharding.hpp"
#include "process_group/membership/group_membership.hpp"

namespace papilio::pg {

// Overrides the group's mode for collectives issued by this thread (papilio.strict(), .tolerant()).
// `internal` marks the gathers of attach() itself: they are tolerant, and no part of the program.
enum class ModeOverride : std::uint8_t { none, strict, tolerant, internal };
// Internal gathers carry this fingerprint, so they never match a call of the program.
inline constexpr std::uint64_t kInternalFingerprint = 2;
// Autograd runs the backward pass of a GPU on a thread of its own, which inherits the override of
// the thread that called it through torch's thread-local objects (papilio/_api.py).
ModeOverride modeOverride();
ModeOverride exchangeModeOverride(ModeOverride mode);

RoundShape shapeFor(OpKind kind, const at::Tensor& tensor);
RoundShape reductionOf(OpKind kind, const at::Tensor& tensor, const c10d::ReduceOp& op);

class FaultPolicy {
 public:
  FaultPolicy(const c10d::Backend& backend, const GroupMembership& members)
      : backend_(backend), members_(members), mode_(members.spec().settings.group.mode) {}

  // Until this is said, an averaging all-reduce alone is an error: a script that was restarted and
  // does not know how to come back would train on for ever by itself.
  // `replicas`: the group is the attached one, and not one that only follows its membership.
  void trainAlone(bool replicas) {
    trains_alone_ = true;
    if (replicas) holds_replicas_ = true;
  }
  bool trainsAlone() const { return trains_alone_; }
  // The steps of a rank that is alone count, so it gets the sums that a last survivor would get.
  void countAlone() { counts_alone_ = true; }

  // Only this thread may issue collectives, until a call with 0.
  void reserveFor(pthread_t thread) { reserved_for_ = thread; }
  bool isReserved() const { return reserved_for_ != 0; }
  void requireUnreserved(const char* op) const;
  // Only a job can make replicas equal again after they have got different averages.
  void requireEqualReplicas(const ActiveGroup& active, const char* op) const;

  bool goesOn() const;     // without a rank: by the mode of this call
  bool isSharded() const;  // this call
  bool tolerant(const RoundShape& shape) const;
  bool agrees(const RoundShape& shape) const;  // all get the same, whoever fails
  // The script handles the errors of a lost rank, as one that reconfigures does.
  void keepErrors() { keeps_errors_ = true; }
  bool keepsErrors() const { return keeps_errors_; }
  // Whether the loss of a rank in this call may end the process, in place of an error.
  bool mayEndProcess() const;
  // Whether that holds, and the call fails without any one rank. All ranks give the same answer.
  bool cannotSurviveLoss(const RoundShape& shape);
  // Whether the job can finish if this rank never returns.
  bool expendable() const { return !one_ends_all_ && !hasOwnShard(); }

  // Both watch the collectives in program order.
  ShardingSeen& shardingSeen() { return sharding_seen_; }
  ScatteredWork& scattered() { return scattered_; }

 private:
  const c10d::Backend& backend_;
  const GroupMembership& members_;
  const fault::Mode mode_;
  const bool one_ends_all_ = allStartAnew();  // by its exception
  std::atomic<bool> trains_alone_{false};
  std::atomic<bool> keeps_errors_{false};
  std::atomic<bool> counts_alone_{false};
  std::atomic<bool> holds_replicas_{false};
  std::atomic<pthread_t> reserved_for_{0};
  ShardingSeen sharding_seen_;
  ScatteredWork scattered_;
};

}  // namespace papilio::pg
