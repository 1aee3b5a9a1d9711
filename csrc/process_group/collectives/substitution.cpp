#include "process_group/collectives/substitution.hpp"

#include <c10/core/GradMode.h>

#include <array>
#include <cstdio>
#include <string>

#include "engine/diagnostics/global_ranks.hpp"
#include "process_group/collectives/fault_policy.hpp"

namespace papilio::pg {

namespace {

constexpr std::uint64_t kFewScalars = 4;
constexpr const char* kGatherRemedy =
    "gather in the group that papilio.live_group() returns, which has no absent ranks";
constexpr const char* kUpdateFailure =
    "optimizer.step() would put another rank's data in its place, so the job stops, and this "
    "rank's parameters are invalid. An optimizer that divides its work needs all ranks; start the "
    "job again from its checkpoint. If any rank's data will do, as for a sum of gradients, call it "
    "inside papilio.tolerant()";

thread_local bool is_updating = false;
std::atomic<std::uint64_t> failed_updates{0};
std::atomic<std::uint64_t> substitutes_in_losses{0};

ContributorSet substituted(const fault::Report& report, std::uint32_t size) {
  ContributorSet out = ContributorSet::firstN(size);
  if (report.shape.kind == OpKind::broadcast) {
    out = {};
    if (report.outcome != fault::Outcome::complete) out.insert(Rank{report.shape.root});
    return out;
  }
  for (const auto& chunk : report.chunks) out = out - chunk.contributors;
  for (const auto& [rank, reason] : report.blamed) out.insert(rank);
  return out | report.late;
}

// A gather has no gradient of its own. If its input gets one, the result is part of the same loss.
std::shared_ptr<std::atomic<bool>> hookBackwardPass(const at::Tensor& input) {
  auto flag = std::make_shared<std::atomic<bool>>(false);
  input.register_hook([flag](const at::Tensor& /*gradient*/) {
    if (*flag) ++substitutes_in_losses;
  });
  return flag;
}

}  // namespace

void setUpdating(bool updating) { is_updating = updating; }
std::uint64_t failedUpdates() { return failed_updates; }
std::uint64_t substitutesInLosses() { return substitutes_in_losses; }

Substitutions::Substitutions(const Settings& settings)
    : raises_(settings.substitute == "raise"),
      warns_(settings.log_level != "error" && settings.log_level != "off") {}

std::optional<Substitutions::Watch> Substitutions::watch(const RoundShape& shape,
                                                         std::span<const at::Tensor> inputs,
                                                         Caller caller) {
  const bool gathers = shape.kind == OpKind::allgather ||
                       (shape.kind == OpKind::gather && shape.root == caller.rank.value);
  if (is_updating && !caller.accepts && (gathers || shape.kind == OpKind::broadcast)) {
    return Watch{.updates = true, .substituted = nullptr};
  }
  if (shape.kind == OpKind::reduce && shape.root == caller.rank.value) return watchSum(shape);
  if (!gathers || shape.numel <= kFewScalars) return std::nullopt;
  const at::Tensor& input = inputs.front();
  // A hook on a leaf would outlive the step.
  const bool may_enter_loss = caller.has_job && input.requires_grad() && !input.is_leaf();
  if (!may_enter_loss || caller.accepts) return Watch{};
  return Watch{.updates = false, .substituted = hookBackwardPass(input)};
}

std::optional<Substitutions::Watch> Substitutions::watchSum(const RoundShape& shape) {
  const bool is_sum = shape.op == ReduceOp::sum || shape.op == ReduceOp::avg;
  if (inBackwardPass() || modeOverride() != ModeOverride::none) return std::nullopt;
  if (is_updating) {
    // A sum may assemble the parts of an update, whereas a mean stays right without a rank.
    if (shape.op == ReduceOp::avg || shape.numel <= kFewScalars) return std::nullopt;
    return Watch{.updates = true, .substituted = nullptr};
  }
  if (!is_sum) return std::nullopt;
  return Watch{.updates = false, .substituted = nullptr, .evaluates = !c10::GradMode::is_enabled()};
}

void Substitutions::warnOfSum(const ErrorContext& context, const ContributorSet& absent,
                              bool evaluates) {
  const std::lock_guard lock(mutex_);
  if (!warns_ || std::exchange(warned_sums_[evaluates ? 1 : 0], absent) == absent) return;
  std::fprintf(stderr,
               "papilio[rank %u/%u %s] rank %s is absent, so sums and counts are estimated from "
               "the other ranks, and an evaluation lacks its share of the samples. For an exact "
               "result, divide the samples among the ranks of papilio.live_group()%s\n",
               context.rank.value, context.size, context.group.c_str(),
               fault::listed(absent).c_str(), engine::globalRanksNote(context.group).c_str());
}

bool Substitutions::isFirst(const RoundShape& shape) {
  const std::lock_guard lock(mutex_);
  return warned_.emplace(shape.dtype, shape.numel).second;
}

engine::DoneFn Substitutions::around(Watch watch, ErrorContext context, engine::DoneFn done) {
  return [self = shared_from_this(), watch = std::move(watch), context = std::move(context),
          done = std::move(done)](const engine::Completion& completion) {
    const ContributorSet absent = substituted(completion.report, context.size);
    if (completion.error || absent.empty()) return done(completion);
    if (watch.updates) {
      ++failed_updates;
      engine::Completion failed = completion;
      failed.error = {fault::ErrorKind::peer_failed, absent, Reason::dead, kUpdateFailure};
      return done(failed);
    }
    if (sums(completion.report.shape.kind)) {
      self->warnOfSum(context, absent, watch.evaluates);
      return done(completion);
    }
    if (watch.substituted) *watch.substituted = true;
    if (self->raises_) {
      engine::Completion failed = completion;
      failed.error = {fault::ErrorKind::peer_failed, absent, Reason::dead,
                      std::string("its part is missing and substitute='raise'; ") + kGatherRemedy};
      return done(failed);
    }
    if (self->warns_ && self->isFirst(completion.report.shape)) {
      std::fprintf(stderr,
                   "papilio[rank %u/%u %s] rank %s is absent, so %s holds a copy of another rank's "
                   "data in its place. For evaluation, predictions and contrastive losses, %s "
                   "(substitute='raise' makes this an error)%s\n",
                   context.rank.value, context.size, context.group.c_str(),
                   fault::listed(absent).c_str(), describe(completion.report.shape).c_str(),
                   kGatherRemedy, engine::globalRanksNote(context.group).c_str());
    }
    done(completion);
  };
}

bool ScatteredWork::note(OpKind kind) {
  // Each object collective moves the sizes first, and then the bytes.
  static constexpr std::array kCalls{OpKind::allgather, OpKind::gather, OpKind::broadcast,
                                     OpKind::broadcast};
  const std::size_t remaining = remaining_.load(std::memory_order_relaxed);
  const bool expected = remaining > 0 && kCalls[kCalls.size() - remaining] == kind;
  const std::size_t next = expected ? remaining - 1 : 0;
  remaining_.store(kind == OpKind::scatter ? kCalls.size() : next, std::memory_order_relaxed);
  return expected;
}

}  // namespace papilio::pg
