// Keeps the substitute for an absent rank from passing as that rank's own data.
#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <atomic>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <utility>

#include "engine/engine.hpp"
#include "process_group/options.hpp"
#include "process_group/work/errors.hpp"

namespace papilio::pg {

// This thread updates the parameters of a job. Its collectives then fail rather than substitute,
// apart from means and sums of a few scalars.
void setUpdating(bool updating);
// How many collectives of this process have failed for that reason.
std::uint64_t failedUpdates();
// How often a backward pass has reached the input of a gather that had substituted.
std::uint64_t substitutesInLosses();

// Warns once per shape when a gather substitutes more than a few scalars, or fails the gather. It
// also warns when a sum outside the training step is scaled up for an absent rank.
class Substitutions : public std::enable_shared_from_this<Substitutions> {
 public:
  struct Watch {
    bool updates = false;                            // the call is part of an optimizer's step
    std::shared_ptr<std::atomic<bool>> substituted;  // read by a hook on the input, if it has one
    bool evaluates = false;                          // autograd is off
  };
  struct Caller {
    Rank rank;
    bool has_job = false;  // the group belongs to attach() or DiLoCo
    bool accepts = false;  // the call is within papilio.tolerant()
  };

  explicit Substitutions(const Settings& settings);

  // Runs on the caller's thread. Returns nothing if a substitute in this call needs no attention.
  static std::optional<Watch> watch(const RoundShape& shape, std::span<const at::Tensor> inputs,
                                    Caller caller);
  static std::optional<Watch> watchSum(const RoundShape& shape);
  engine::DoneFn around(Watch watch, ErrorContext context, engine::DoneFn done);

 private:
  bool isFirst(const RoundShape& shape);
  void warnOfSum(const ErrorContext& context, const ContributorSet& absent, bool evaluates);

  bool raises_;
  bool warns_;
  std::mutex mutex_;
  std::set<std::pair<DType, std::uint64_t>> warned_;
  // The absent ranks at the last warning of a sum. A loss that is logged at each step must not use
  // up the warning of an evaluation, so the index is Watch::evaluates.
  std::array<ContributorSet, 2> warned_sums_;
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
