// The collectives: arguments checked, then one request each.
#include "core/hash.hpp"
#include "process_group/agreed_requests.hpp"
#include "process_group/backend.hpp"
#include "process_group/direct.hpp"
#include "process_group/tensors.hpp"
#include "process_group/tiered_group.hpp"
#include "process_group/work_done.hpp"

namespace papilio::pg {

namespace {
constexpr std::uint64_t kLeastTolerant = 16;  // elements
}  // namespace

RoundShape BackendPapilio::shapeFor(OpKind kind, const at::Tensor& tensor) const {
  RoundShape shape;
  shape.kind = kind;
  shape.dtype = dtypeOf(tensor);
  shape.numel = static_cast<std::uint64_t>(tensor.numel());
  if (modeOverride() == ModeOverride::internal) shape.fingerprint = kInternalFingerprint;
  return shape;
}

// A rank that is alone answers counts, flags and metrics, which are tiny, but averages no gradients
// before it may (trainAlone()).
bool BackendPapilio::tolerant(const RoundShape& shape) const {
  const bool possible =
      isFloating(shape.dtype) &&
      (shape.op == ReduceOp::sum || shape.op == ReduceOp::avg || shape.op == ReduceOp::premul_sum);
  if (!possible || shape.numel == 0 || !goesOn()) return false;
  return modeOverride() == ModeOverride::tolerant || shape.numel >= kLeastTolerant || agrees(shape);
}

// `numel` is 0 where the parts of a gather differ in size: nobody's can stand in for another one.
bool BackendPapilio::agrees(const RoundShape& shape) const {
  return goesOn() && !alone() && !leftBehind() &&
         (shape.numel != 0 || shape.kind == OpKind::barrier);
}

bool BackendPapilio::goesOn() const {
  switch (modeOverride()) {
    case ModeOverride::strict: return false;
    case ModeOverride::internal:
    case ModeOverride::tolerant: return true;
    case ModeOverride::none: break;
  }
  return settings_.group.mode != fault::Mode::strict;
}

// A program that has said attach(), tolerant() or "bounded" has said that it holds replicas.
bool BackendPapilio::ofParts() const {
  const bool replicas = holds_replicas_ || modeOverride() >= ModeOverride::tolerant ||
                        settings_.group.mode == fault::Mode::bounded;
  return !replicas && (inFunctionalCollective() || describesParts(getGroupDesc()));
}

// By what all ranks know alike: they have to decide alike.
std::optional<c10::Device> BackendPapilio::directFor(const at::Tensor& tensor,
                                                     const RoundShape& shape) const {
  if (tensor.device().is_cpu() || !tolerant(shape) || !TieredGroup::worthwhile(shape)) {
    return std::nullopt;
  }
  std::lock_guard lock(state_mutex_);
  return direct_;
}

BackendPapilio::WorkPtr BackendPapilio::allreduce(Tensors& tensors,
                                                  const c10d::AllreduceOptions& opts) {
  const at::Tensor& tensor = single(tensors, "all_reduce");
  if (tensor.defined() && tensor.layout() == at::kSparse) return allreduce_sparse(tensors, opts);
  requireUsable(tensor, "all_reduce");
  RoundShape shape = shapeFor(OpKind::allreduce, tensor);
  const auto operation = operationOf(opts.reduceOp, shape.dtype);
  shape.op = operation.op;
  shape.premul = operation.premul;
  if (!settings_.fingerprint.empty() && tolerant(shape)) {
    shape.fingerprint = hashBytes(settings_.fingerprint) | 1;
  }
  scattered_.note(shape.kind);
  Tried tried{nullptr, {shape}};
  if (auto work = sumAtOnce(tensor, opts, tried)) return work;
  Issue issue{"all_reduce", c10d::OpType::ALLREDUCE, opts, tensors, tensors, {}};
  if (tried.sum.turn) issue.tried = &tried;
  return submitSum(std::move(issue), tensor, shape);
}

// What lets a call end later, and on another thread, takes as long as a huddle of 64 KiB.
[[gnu::flatten]] BackendPapilio::WorkPtr BackendPapilio::sumAtOnce(const at::Tensor& tensor,
                                                                   const Call& call, Tried& tried) {
  engine::Attempt& sum = tried.sum;
  if (!call.awaited || !tensor.is_cpu() || !isPlain(tensor) || sum.shape.numel == 0) return {};
  if (!origin_.here() || alone() || leftBehind()) return {};
  // The dispatcher has just asked so for profilers; at::hasCallbacks() takes a lock of the process.
  if (at::getStepCallbacksUnlessEmpty(at::RecordScope::USER_SCOPE)) return {};
  if (!ledger_->indifferent()) return {};
  WorkDone::Terms terms{0, settings_.group.mode, 0, effective(call.timeout), timing_};
  {
    std::lock_guard lock(state_mutex_);
    if (!process_ || !group_ || (device_queue_ && !device_queue_->idle())) return {};
    tried.group = group_;
    terms.rank = rank_;
  }
  if (ofParts()) noteOwnPart();
  sum.shape.strict = !goesOn();
  sum.tensor = static_cast<std::byte*>(tensor.data_ptr());
  sum.expendable = !one_ends_all_ && !hasOwnPart();
  tried.group->attempt(sum);
  if (!sum.done) return {};
  if (first_results_->wanted()) first_results_->after("all_reduce", {sum.tensor, tensor.nbytes()});
  sum.turn.unlock();
  terms.number = takeNumber();
  WorkPtr work = c10::make_intrusive<WorkDone>(tensor, *sum.done, terms);
  addToBlock(work);
  return work;
}

BackendPapilio::WorkPtr BackendPapilio::submitSum(Issue issue, const at::Tensor& tensor,
                                                  const RoundShape& shape) {
  if (const auto place = directFor(tensor, shape)) {
    workOn(*place).prepare(shape.dtype, tensor.nbytes() / static_cast<std::size_t>(size_));
    const at::Tensor copy = issue.staged.inOutOn(*place, tensor);
    engine::AllreduceRequest request{copy.data_ptr(), shape};
    request.on_device = true;
    return submit(std::move(issue), request);
  }
  const at::Tensor host = issue.staged.inOut(tensor);
  if (!tolerant(shape)) {
    return submit(
        std::move(issue), shape,
        [shape, data = host.data_ptr()](Ring) { return engine::AllreduceRequest{data, shape}; },
        [shape, buffer = bufferOf(host)](Ring ring) {
          return strictAllreduce(ring, shape, buffer);
        });
  }
  issue.sum = sumIssue(issue.staged, shape);
  return submit(std::move(issue), engine::AllreduceRequest{host.data_ptr(), shape});
}

BackendPapilio::WorkPtr BackendPapilio::broadcast(Tensors& tensors,
                                                  const c10d::BroadcastOptions& opts) {
  const at::Tensor& tensor = single(tensors, "broadcast");
  requireUsable(tensor, "broadcast");
  RoundShape shape = shapeFor(OpKind::broadcast, tensor);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "broadcast"));
  Issue issue{"broadcast", c10d::OpType::BROADCAST, opts, tensors, tensors, {}};
  const Buffer buffer = bufferOf(issue.staged.inOut(tensor));
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedBroadcast(ring, shape, buffer); },
      [=](Ring ring) { return strictBroadcast(ring, shape, buffer); });
}

BackendPapilio::WorkPtr BackendPapilio::allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                                                  const c10d::AllgatherOptions& opts) {
  const at::Tensor& input = single(inputs, "all_gather");
  requireUsable(input, "all_gather input");
  TORCH_CHECK_VALUE(outputs.size() == 1, "papilio: all_gather takes one output list, got ",
                    outputs.size());
  RoundShape shape = shapeFor(OpKind::allgather, input);
  shape.numel = requireUneven(outputs[0], ring(), input, "all_gather output");
  Issue issue{"all_gather", c10d::OpType::ALLGATHER, opts, outputs[0], inputs, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = buffersOf(issue.staged.out(outputs[0]));
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictAllgather(ring, shape, mine, all); });
}

BackendPapilio::WorkPtr BackendPapilio::_allgather_base(at::Tensor& output, at::Tensor& input,
                                                        const c10d::AllgatherOptions& opts) {
  requireWhole(output, input, size_, "all_gather");
  Issue issue{"all_gather", c10d::OpType::_ALLGATHER_BASE, opts, {output}, {input}, {}};
  const RoundShape shape = shapeFor(OpKind::allgather, input);
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = partsOf(issue.staged.out(output), size_);
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictAllgather(ring, shape, mine, all); });
}

BackendPapilio::WorkPtr BackendPapilio::gather(std::vector<Tensors>& outputs, Tensors& inputs,
                                               const c10d::GatherOptions& opts) {
  const at::Tensor& input = single(inputs, "gather");
  requireUsable(input, "gather input");
  RoundShape shape = shapeFor(OpKind::gather, input);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "gather"));
  Tensors list;
  if (rank_ == static_cast<int>(shape.root)) {
    TORCH_CHECK_VALUE(outputs.size() == 1, "papilio: gather needs one output list at the root");
    list = outputs[0];
    requireList(list, static_cast<std::size_t>(size_), input, "gather output");
  } else {
    TORCH_CHECK_VALUE(outputs.empty(), "papilio: gather takes outputs at the root only");
  }
  Issue issue{"gather", c10d::OpType::GATHER, opts, list, inputs, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = buffersOf(issue.staged.out(list));
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictGather(ring, shape, mine, all); });
}

BackendPapilio::WorkPtr BackendPapilio::gather_into_tensor(at::Tensor& output, at::Tensor& input,
                                                           const c10d::GatherOptions& opts) {
  requireUsable(input, "gather input");
  RoundShape shape = shapeFor(OpKind::gather, input);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "gather"));
  const bool root = rank_ == static_cast<int>(shape.root);
  if (root) requireWhole(output, input, size_, "gather");
  const Tensors outputs = root ? Tensors{output} : Tensors{};
  Issue issue{"gather", c10d::OpType::GATHER, opts, outputs, {input}, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = root ? partsOf(issue.staged.out(output), size_) : std::vector<Buffer>{};
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictGather(ring, shape, mine, all); });
}

BackendPapilio::WorkPtr BackendPapilio::scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                                                const c10d::ScatterOptions& opts) {
  const at::Tensor& output = single(outputs, "scatter");
  requireUsable(output, "scatter output");
  RoundShape shape = shapeFor(OpKind::scatter, output);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "scatter"));
  Tensors list;
  if (rank_ == static_cast<int>(shape.root)) {
    TORCH_CHECK_VALUE(inputs.size() == 1, "papilio: scatter needs one input list at the root");
    list = inputs[0];
    requireList(list, static_cast<std::size_t>(size_), output, "scatter input");
  } else {
    TORCH_CHECK_VALUE(inputs.empty(), "papilio: scatter takes inputs at the root only");
  }
  Issue issue{"scatter", c10d::OpType::SCATTER, opts, outputs, list, {}};
  scattered_.note(shape.kind);
  issue.exact = true;
  const Buffer mine = bufferOf(issue.staged.out(output));
  const auto all = buffersOf(issue.staged.in(list));
  return submit(std::move(issue), [=](Ring ring) { return strictScatter(ring, shape, mine, all); });
}

BackendPapilio::WorkPtr BackendPapilio::reduce(Tensors& tensors, const c10d::ReduceOptions& opts) {
  const at::Tensor& tensor = single(tensors, "reduce");
  requireUsable(tensor, "reduce");
  RoundShape shape = shapeFor(OpKind::reduce, tensor);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "reduce"));
  const auto operation = operationOf(opts.reduceOp, shape.dtype);
  shape.op = operation.op;
  shape.premul = operation.premul;
  Issue issue{"reduce", c10d::OpType::REDUCE, opts, tensors, tensors, {}};
  const bool root = rank_ == static_cast<int>(shape.root);  // elsewhere the tensor does not change
  const Buffer buffer = bufferOf(root ? issue.staged.inOut(tensor) : issue.staged.in(tensor));
  return submit(
      std::move(issue), shape, [=](Ring ring) { return agreedReduce(ring, shape, buffer); },
      [=](Ring ring) { return strictReduce(ring, shape, buffer); });
}

BackendPapilio::WorkPtr BackendPapilio::reduceScatter(Issue issue, const at::Tensor& output,
                                                      std::uint64_t numel,
                                                      const std::vector<Buffer>& inputs,
                                                      const c10d::ReduceOp& op) {
  RoundShape shape = shapeFor(OpKind::reduce_scatter, output);
  parts_seen_.note(shape, static_cast<std::uint32_t>(size_));
  shape.numel = numel;
  const auto operation = operationOf(op, shape.dtype);
  shape.op = operation.op;
  shape.premul = operation.premul;
  const Buffer mine = bufferOf(issue.staged.out(output));
  return submit(std::move(issue),
                [=](Ring ring) { return strictReduceScatter(ring, shape, mine, inputs); });
}

BackendPapilio::WorkPtr BackendPapilio::reduce_scatter(Tensors& outputs,
                                                       std::vector<Tensors>& inputs,
                                                       const c10d::ReduceScatterOptions& opts) {
  const at::Tensor& output = single(outputs, "reduce_scatter");
  requireUsable(output, "reduce_scatter output");
  TORCH_CHECK_VALUE(inputs.size() == 1, "papilio: reduce_scatter takes one input list, got ",
                    inputs.size());
  const auto numel = requireUneven(inputs[0], ring(), output, "reduce_scatter input");
  Issue issue{"reduce_scatter", c10d::OpType::REDUCE_SCATTER, opts, outputs, inputs[0], {}};
  const auto theirs = buffersOf(issue.staged.in(inputs[0]));
  return reduceScatter(std::move(issue), output, numel, theirs, opts.reduceOp);
}

BackendPapilio::WorkPtr BackendPapilio::_reduce_scatter_base(
    at::Tensor& output, at::Tensor& input, const c10d::ReduceScatterOptions& opts) {
  requireWhole(input, output, size_, "reduce_scatter");
  Issue issue{"reduce_scatter", c10d::OpType::_REDUCE_SCATTER_BASE, opts, {output}, {input}, {}};
  const auto theirs = partsOf(issue.staged.in(input), size_);
  const auto numel = static_cast<std::uint64_t>(output.numel());
  return reduceScatter(std::move(issue), output, numel, theirs, opts.reduceOp);
}

BackendPapilio::WorkPtr BackendPapilio::alltoall(Tensors& outputs, Tensors& inputs,
                                                 const c10d::AllToAllOptions& opts) {
  TORCH_CHECK_VALUE(outputs.size() == static_cast<std::size_t>(size_) &&
                        inputs.size() == static_cast<std::size_t>(size_),
                    "papilio: all_to_all needs ", size_, " inputs and outputs, got ", inputs.size(),
                    " and ", outputs.size());
  for (const auto& tensor : joined(outputs, inputs)) {
    requireUsable(tensor, "all_to_all");
    TORCH_CHECK_TYPE(tensor.scalar_type() == inputs[0].scalar_type(),
                     "papilio: all_to_all tensors of different dtypes");
  }
  RoundShape shape = shapeFor(OpKind::alltoall, inputs[0]);
  shape.numel = 0;  // may differ between pairs; each block's size is checked on arrival
  Issue issue{"all_to_all", c10d::OpType::ALLTOALL, opts, outputs, inputs, {}};
  const auto to = buffersOf(issue.staged.out(outputs));
  const auto from = buffersOf(issue.staged.in(inputs));
  return submit(std::move(issue), [=](Ring ring) { return strictAlltoall(ring, shape, to, from); });
}

BackendPapilio::WorkPtr BackendPapilio::alltoall_base(at::Tensor& output, at::Tensor& input,
                                                      std::vector<int64_t>& out_splits,
                                                      std::vector<int64_t>& in_splits,
                                                      const c10d::AllToAllOptions& opts) {
  requireUsable(output, "all_to_all_single output");
  requireUsable(input, "all_to_all_single input");
  TORCH_CHECK_TYPE(output.scalar_type() == input.scalar_type(),
                   "papilio: all_to_all_single output dtype ", output.scalar_type(),
                   " differs from input dtype ", input.scalar_type());
  RoundShape shape = shapeFor(OpKind::alltoall, input);
  shape.numel = 0;
  Issue issue{"all_to_all", c10d::OpType::ALLTOALL_BASE, opts, {output}, {input}, {}};
  const auto to = splitRows(issue.staged.out(output), out_splits, size_, "output");
  const auto from = splitRows(issue.staged.in(input), in_splits, size_, "input");
  return submit(std::move(issue), [=](Ring ring) { return strictAlltoall(ring, shape, to, from); });
}

BackendPapilio::WorkPtr BackendPapilio::barrier(const c10d::BarrierOptions& opts) {
  Issue issue{"barrier", c10d::OpType::BARRIER, opts, {}, {}, {}};
  if (opts.device && canHoldStreams(opts.device->type())) issue.staged.follow(*opts.device);
  return submit(
      std::move(issue), strictBarrier(ring()).shape, [](Ring) { return agreedBarrier(); },
      &strictBarrier);
}

}  // namespace papilio::pg
