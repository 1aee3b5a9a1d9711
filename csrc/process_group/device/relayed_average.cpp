#include "process_group/device/relayed_average.hpp"

#include <algorithm>

#include "core/hash.hpp"

namespace papilio::pg {

bool RelayedAverage::prepare() {
  if (!call_.hasMemoryFor(GpuBuffers::kRelayed)) return false;
  if (!call_.memory->awaitTurn([&] { return ballots_.hasExpired(); })) return false;
  return sum_.emplace(call_).prepare(terms_.options.weight,
                                     terms_.options.nonfinite == fault::NonFinite::drop);
}

bool RelayedAverage::sum(const at::Tensor& values) {
  HostCalls calls(host_.communicator());
  calls.sum(values);
  if (host_.await(calls, ballots_.group())) return true;
  sum_->memory().spoil();
  return false;
}

// If a part of a host's sum is lost, all ranks repeat the all-reduce from their inputs.
std::optional<engine::Completion> RelayedAverage::run(const fault::HostPlan& plan,
                                                      engine::AllreduceRequest& request) {
  const bool has_sum = plan.step == fault::HostPlan::Step::sum && sum(sum_->values());
  // A wrong sum would stay in the residuals of the codec, so it is confirmed before the round.
  const bool summed =
      fault::allConfirm(ballots_.exchange({.confirms = has_sum}), plan.ranks) && has_sum;
  if (ballots_.mismatched()) return std::nullopt;
  engine::AllreduceRequest round = request;
  if (summed) {
    RoundShape coded = round.shape;
    if (coded.codec == Codec::raw) coded.codec = terms_.options.codec;
    const auto layout = Layout::of(coded, static_cast<std::uint32_t>(terms_.hosts.of.size()), {},
                                   terms_.hosts.absent, terms_.options.near);
    round.share = fault::sliceOfHostSum(plan, terms_.me, layout, terms_.hosts);
    round.algorithm = Algorithm::host_backend;
    sum_->scale(1.0, fault::combinedIsSum(coded.dtype) ? 1.0 : plan.weight);
    sum_->stage(round.share->ranges);
  } else {
    op_.copyIn();
  }
  round.data = op_.staged().onHost().data_ptr();
  engine::Completion ended = ballots_.run(round);
  const bool lost = summed && (ended.error || !fault::containsHostSum(ended.report, plan));
  const bool gathered = summed && !lost && sum(sum_->spread(round.share->ranges));

  const fault::Votes votes = ballots_.exchange({.confirms = gathered, .lost = lost});
  if (summed) ballots_.abortIfUnsure();
  const bool evicted = ballots_.last().error.kind == fault::ErrorKind::evicted;
  if (lost || evicted || std::ranges::any_of(votes, &fault::HostBallot::lost)) {
    // A rank that does not know of the repetition must not mistake it for its next call.
    request.shape.fingerprint = hashCombine(round.shape.fingerprint, 1) | 1;
    return std::nullopt;
  }
  if (gathered && fault::allConfirm(votes, plan.ranks)) {
    sum_->deliver();
  } else {
    op_.markStaged();  // every rank has received the whole result
  }
  return ended;
}

}  // namespace papilio::pg
