#include "process_group/collectives/allreduce_dispatcher.hpp"

#include "core/hash.hpp"
#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/collectives/tensors.hpp"
#include "process_group/device/gpu_averager.hpp"
#include "process_group/forwarding/forwarder.hpp"
#include "process_group/work/work_done.hpp"

namespace papilio::pg {

namespace {

bool runsOnGpus(Algorithm algorithm) {
  return algorithm == Algorithm::host_backend || algorithm == Algorithm::gpu_butterfly;
}

}  // namespace

WorkPtr AllreduceDispatcher::run(const at::Tensor& tensor, const c10d::AllreduceOptions& opts,
                                 Codec codec, const std::shared_ptr<engine::Clipping>& clipping) {
  policy_.requireUnreserved("all_reduce");
  RoundShape shape = reductionOf(OpKind::allreduce, tensor, opts.reduceOp);
  shape.strict = !policy_.agrees(shape) && !policy_.tolerant(shape);
  if (codec != Codec::raw && policy_.tolerant(shape)) shape.codec = codec;
  shape.clipped = clipping && policy_.tolerant(shape);
  TORCH_CHECK_VALUE(!clipping || shape.clipped || members_.standing() != Standing::member,
                    "papilio: audits need real floating-point gradients, and do not work in "
                    "strict mode");
  const std::string& fingerprint = members_.spec().settings.fingerprint;
  if (!fingerprint.empty() && policy_.tolerant(shape))
    shape.fingerprint = hashBytes(fingerprint) | 1;
  policy_.scattered().note(shape.kind);
  const auto absence =
      shape.strict ? Absences::Watch{} : submitter_.watchAbsences(shape, "all_reduce");
  Tried tried{members_.active("all_reduce"), {shape}};
  const ActiveGroup& active = *tried.active;
  policy_.requireEqualReplicas(active, "all_reduce");
  auto plan = selectAllreduce(shape, !tensor.is_cpu(), active.topology);
  if (tensor.is_cpu() && votes(shape, active)) plan = {Algorithm::host_backend};
  if (plan.attempt != Algorithm::none) {
    if (auto work = sumAtOnce(tensor, opts, tried)) return work;
  }
  Issue issue{"all_reduce", c10d::OpType::ALLREDUCE, opts, {tensor}, {tensor}, {}};
  issue.absence = absence;
  if (tried.sum.turn) issue.tried = &tried;
  return submitSum(std::move(issue), shape, plan.algorithm, active, clipping);
}

// Other ranks may have this tensor on a GPU, so a CPU tensor takes part in their votes.
bool AllreduceDispatcher::votes(const RoundShape& shape, const ActiveGroup& active) const {
  return active.averager && runsOnGpus(selectAllreduce(shape, true, active.topology).algorithm) &&
         !(submitter_.deviceIdle() && active.averager->skipsVote());
}

// Building a Work that can complete on another thread takes as long as the fast path for 64 KiB.
[[gnu::flatten]] WorkPtr AllreduceDispatcher::sumAtOnce(const at::Tensor& tensor, const Call& call,
                                                        Tried& tried) {
  engine::Attempt& sum = tried.sum;
  if (!call.awaited || !isPlain(tensor) || sum.shape.numel == 0) return {};
  if (members_.standing() != Standing::member) return {};
  // The dispatcher has just asked so for profilers; at::hasCallbacks() takes a lock of the process.
  if (at::getStepCallbacksUnlessEmpty(at::RecordScope::USER_SCOPE)) return {};
  if (!submitter_.ledger()->indifferent() || !submitter_.deviceIdle()) return {};
  if (policy_.isSharded()) noteOwnShard();
  sum.tensor = static_cast<std::byte*>(tensor.data_ptr());
  sum.expendable = policy_.expendable();
  tried.active->group->attempt(sum);
  if (!sum.done) return {};
  FirstResults& first = submitter_.firstResults();
  if (first.wanted()) first.after("all_reduce", {sum.tensor, tensor.nbytes()});
  sum.turn.unlock();
  const WorkDone::Terms terms{
      static_cast<int>(tried.active->ring.rank), members_.spec().settings.group.mode,
      submitter_.coalescing().takeNumber(), members_.effective(call.timeout), submitter_.timing()};
  WorkPtr work = c10::make_intrusive<WorkDone>(tensor, *sum.done, terms);
  submitter_.coalescing().addToBlock(work);
  return work;
}

WorkPtr AllreduceDispatcher::submitSum(Issue issue, const RoundShape& shape, Algorithm algorithm,
                                       const ActiveGroup& active,
                                       const std::shared_ptr<engine::Clipping>& clipping) {
  const at::Tensor& tensor = issue.inputs.front();
  if (shape.strict) {
    submitter_.requireRecalled(issue, shape);
    const Buffer buffer = bufferOf(issue.staged.inOut(tensor));
    if (shape.numel == 0 && policy_.goesOn()) {  // it needs no rank's data, as a barrier does not
      return submitter_.submit(
          std::move(issue), strictBarrier(active.ring).shape, [](Ring) { return agreedBarrier(); },
          &strictBarrier);
    }
    return submitter_.submit(std::move(issue), [=](Ring ring) {
      return strictAllreduce(ring, shape, buffer, algorithm);
    });
  }
  engine::AllreduceRequest request{nullptr, shape, algorithm};
  if (shape.clipped) {
    request.places = std::make_shared<const engine::Places>(engine::Places{.clipping = clipping});
  }
  if (tensor.is_cpu()) {
    request.data = issue.staged.inOut(tensor).data_ptr();
  } else {
    issue.staged.inOutLater(tensor);
    request.original = tensor.const_data_ptr();
  }
  if (runsOnGpus(algorithm)) {
    request.algorithm = selectAllreduce(shape, false, active.topology).algorithm;
    issue.gpu_call = GpuAverager::prepare(active.averager, tensor, shape,
                                          Forwarder::isUsedByOthers(active.forwarder.get()));
  }
  return submitter_.submit(std::move(issue), request);
}

}  // namespace papilio::pg
