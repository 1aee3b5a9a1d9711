// The collectives: arguments checked, then one request each.
#include "process_group/backend.hpp"
#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/collectives/monitored_barrier.hpp"
#include "process_group/collectives/sharding.hpp"
#include "process_group/collectives/sparse.hpp"
#include "process_group/collectives/tensors.hpp"

namespace papilio::pg {

WorkPtr BackendPapilio::allreduce(Tensors& tensors, const c10d::AllreduceOptions& opts) {
  const at::Tensor& tensor = single(tensors, "all_reduce");
  if (tensor.defined() && tensor.layout() == at::kSparse) return allreduce_sparse(tensors, opts);
  requireUsable(tensor, "all_reduce");
  if (tensor.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors&) {
      return nccl.allreduce(out, opts);
    };
    if (auto work = forwarding_.collective({"all_reduce",
                                            reductionOf(OpKind::allreduce, tensor, opts.reduceOp),
                                            opts,
                                            tensors,
                                            {}},
                                           launch))
      return *work;
  }
  return allreduce_.run(tensor, opts);
}

WorkPtr BackendPapilio::allreduce_sparse(Tensors& tensors, const c10d::AllreduceOptions& opts) {
  return sparseAllreduce(*this, submitter_, tensors, opts);
}

WorkPtr BackendPapilio::broadcast(Tensors& tensors, const c10d::BroadcastOptions& opts) {
  const at::Tensor& tensor = single(tensors, "broadcast");
  requireUsable(tensor, "broadcast");
  RoundShape shape = shapeFor(OpKind::broadcast, tensor);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "broadcast"));
  if (tensor.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors&) {
      return nccl.broadcast(out, opts);
    };
    if (auto work = forwarding_.collective({"broadcast", shape, opts, tensors, {}}, launch))
      return *work;
  }
  Issue issue{"broadcast", c10d::OpType::BROADCAST, opts, tensors, tensors, {}};
  const Buffer buffer = bufferOf(issue.staged.inOut(tensor));
  return submitter_.submit(
      std::move(issue), shape, [=](Ring ring) { return agreedBroadcast(ring, shape, buffer); },
      [=](Ring ring) { return strictBroadcast(ring, shape, buffer); });
}

WorkPtr BackendPapilio::allgather(std::vector<Tensors>& outputs, Tensors& inputs,
                                  const c10d::AllgatherOptions& opts) {
  const at::Tensor& input = single(inputs, "all_gather");
  requireUsable(input, "all_gather input");
  TORCH_CHECK_VALUE(outputs.size() == 1, "papilio: all_gather takes one output list, got ",
                    outputs.size());
  RoundShape shape = shapeFor(OpKind::allgather, input);
  shape.numel = requireUneven(outputs[0], ring(), input, "all_gather output");
  if (input.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      std::vector<Tensors> lists{out};
      return nccl.allgather(lists, in, opts);
    };
    if (auto work = forwarding_.collective({"all_gather", shape, opts, outputs[0], inputs}, launch))
      return *work;
  }
  Issue issue{"all_gather", c10d::OpType::ALLGATHER, opts, outputs[0], inputs, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = buffersOf(issue.staged.out(outputs[0]));
  return submitter_.submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictAllgather(ring, shape, mine, all); });
}

WorkPtr BackendPapilio::all_gather_single(at::Tensor& output, at::Tensor& input,
                                          const c10d::AllgatherOptions& opts) {
  requireWhole(output, input, size_, "all_gather");
  const RoundShape shape = shapeFor(OpKind::allgather, input);
  if (input.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return compat::allGatherSingle(nccl, out[0], in[0], opts);
    };
    if (auto work = forwarding_.collective({"all_gather", shape, opts, {output}, {input}}, launch))
      return *work;
  }
  Issue issue{"all_gather", c10d::OpType::_ALLGATHER_BASE, opts, {output}, {input}, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = partsOf(issue.staged.out(output), size_);
  return submitter_.submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictAllgather(ring, shape, mine, all); });
}

WorkPtr BackendPapilio::gather(std::vector<Tensors>& outputs, Tensors& inputs,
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
  if (input.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      std::vector<Tensors> lists(outputs.size(), out);
      return nccl.gather(lists, in, opts);
    };
    if (auto work = forwarding_.collective({"gather", shape, opts, list, inputs}, launch))
      return *work;
  }
  Issue issue{"gather", c10d::OpType::GATHER, opts, list, inputs, {}};
  const Buffer mine = bufferOf(issue.staged.in(input));
  const auto all = buffersOf(issue.staged.out(list));
  return submitter_.submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictGather(ring, shape, mine, all); });
}

WorkPtr BackendPapilio::gather_single(at::Tensor& output, at::Tensor& input,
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
  return submitter_.submit(
      std::move(issue), shape, [=](Ring ring) { return agreedGather(ring, shape, mine, all); },
      [=](Ring ring) { return strictGather(ring, shape, mine, all); });
}

WorkPtr BackendPapilio::submitParts(Issue issue, const RoundShape& shape,
                                    Submitter::MakeStrict make) {
  // Tensor parallelism scatters weights, which the job's state will replace.
  if (!describesSharding(getGroupDesc())) submitter_.requireRecalled(issue, shape);
  return submitter_.submit(std::move(issue), std::move(make));
}

WorkPtr BackendPapilio::scatter(Tensors& outputs, std::vector<Tensors>& inputs,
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
  if (output.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      std::vector<Tensors> lists(inputs.size(), in);
      return nccl.scatter(out, lists, opts);
    };
    if (auto work = forwarding_.collective({"scatter", shape, opts, outputs, list}, launch))
      return *work;
  }
  Issue issue{"scatter", c10d::OpType::SCATTER, opts, outputs, list, {}};
  policy_.scattered().note(shape.kind);
  issue.exact = true;
  const Buffer mine = bufferOf(issue.staged.out(output));
  const auto all = buffersOf(issue.staged.in(list));
  return submitParts(std::move(issue), shape,
                     [=](Ring ring) { return strictScatter(ring, shape, mine, all); });
}

WorkPtr BackendPapilio::reduce(Tensors& tensors, const c10d::ReduceOptions& opts) {
  const at::Tensor& tensor = single(tensors, "reduce");
  requireUsable(tensor, "reduce");
  RoundShape shape = reductionOf(OpKind::reduce, tensor, opts.reduceOp);
  shape.root = static_cast<std::uint32_t>(requireRoot(opts.rootRank, size_, "reduce"));
  if (tensor.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors&) {
      return nccl.reduce(out, opts);
    };
    if (auto work = forwarding_.collective({"reduce", shape, opts, tensors, {}}, launch))
      return *work;
  }
  Issue issue{"reduce", c10d::OpType::REDUCE, opts, tensors, tensors, {}};
  const bool root = rank_ == static_cast<int>(shape.root);  // elsewhere the tensor does not change
  const Buffer buffer = bufferOf(root ? issue.staged.inOut(tensor) : issue.staged.in(tensor));
  // A fault-tolerant reduce is an all-reduce in host memory whose result only the root keeps.
  const auto plan = selectAllreduce(shape, false, members_.active("reduce")->topology);
  const auto agreed = [=](Ring ring) {
    auto request = agreedReduce(ring, shape, buffer);
    request.algorithm = plan.algorithm;
    return request;
  };
  return submitter_.submit(std::move(issue), shape, agreed,
                           [=](Ring ring) { return strictReduce(ring, shape, buffer); });
}

WorkPtr BackendPapilio::reduceScatter(Issue issue, const at::Tensor& output,
                                      const RoundShape& shape, const std::vector<Buffer>& inputs) {
  policy_.shardingSeen().note(shape, static_cast<std::uint32_t>(size_));
  const Buffer mine = bufferOf(issue.staged.out(output));
  return submitParts(std::move(issue), shape,
                     [=](Ring ring) { return strictReduceScatter(ring, shape, mine, inputs); });
}

WorkPtr BackendPapilio::reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs,
                                       const c10d::ReduceScatterOptions& opts) {
  const at::Tensor& output = single(outputs, "reduce_scatter");
  requireUsable(output, "reduce_scatter output");
  TORCH_CHECK_VALUE(inputs.size() == 1, "papilio: reduce_scatter takes one input list, got ",
                    inputs.size());
  RoundShape shape = reductionOf(OpKind::reduce_scatter, output, opts.reduceOp);
  shape.numel = requireUneven(inputs[0], ring(), output, "reduce_scatter input");
  if (output.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      std::vector<Tensors> lists{in};
      return nccl.reduce_scatter(out, lists, opts);
    };
    if (auto work =
            forwarding_.collective({"reduce_scatter", shape, opts, outputs, inputs[0]}, launch))
      return *work;
  }
  Issue issue{"reduce_scatter", c10d::OpType::REDUCE_SCATTER, opts, outputs, inputs[0], {}};
  const auto theirs = buffersOf(issue.staged.in(inputs[0]));
  return reduceScatter(std::move(issue), output, shape, theirs);
}

WorkPtr BackendPapilio::reduce_scatter_single(at::Tensor& output, at::Tensor& input,
                                              const c10d::ReduceScatterOptions& opts) {
  requireWhole(input, output, size_, "reduce_scatter");
  const RoundShape shape = reductionOf(OpKind::reduce_scatter, output, opts.reduceOp);
  if (output.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return compat::reduceScatterSingle(nccl, out[0], in[0], opts);
    };
    if (auto work =
            forwarding_.collective({"reduce_scatter", shape, opts, {output}, {input}}, launch))
      return *work;
  }
  Issue issue{"reduce_scatter", c10d::OpType::_REDUCE_SCATTER_BASE, opts, {output}, {input}, {}};
  const auto theirs = partsOf(issue.staged.in(input), size_);
  return reduceScatter(std::move(issue), output, shape, theirs);
}

WorkPtr BackendPapilio::alltoall(Tensors& outputs, Tensors& inputs,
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
  if (inputs[0].is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return nccl.alltoall(out, in, opts);
    };
    if (auto work = forwarding_.collective({"all_to_all", shape, opts, outputs, inputs}, launch))
      return *work;
  }
  Issue issue{"all_to_all", c10d::OpType::ALLTOALL, opts, outputs, inputs, {}};
  const auto to = buffersOf(issue.staged.out(outputs));
  const auto from = buffersOf(issue.staged.in(inputs));
  return submitParts(std::move(issue), shape,
                     [=](Ring ring) { return strictAlltoall(ring, shape, to, from); });
}

WorkPtr BackendPapilio::all_to_all_single(at::Tensor& output, at::Tensor& input,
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
  if (input.is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return compat::allToAllSingle(nccl, out[0], in[0], out_splits, in_splits, opts);
    };
    if (auto work = forwarding_.collective({"all_to_all", shape, opts, {output}, {input}}, launch))
      return *work;
  }
  Issue issue{"all_to_all", c10d::OpType::ALLTOALL_BASE, opts, {output}, {input}, {}};
  const auto to = splitRows(issue.staged.out(output), out_splits, size_, "output");
  const auto from = splitRows(issue.staged.in(input), in_splits, size_, "input");
  return submitParts(std::move(issue), shape,
                     [=](Ring ring) { return strictAlltoall(ring, shape, to, from); });
}

WorkPtr BackendPapilio::barrier(const c10d::BarrierOptions& opts) {
  Issue issue{"barrier", c10d::OpType::BARRIER, opts, {}, {}, {}};
  // As with NCCL, it waits for the current stream of the GPU that this rank uses.
  const bool named = opts.device && opts.device->has_index() && isStageable(opts.device->type());
  const auto device = named ? opts.device : members_.process()->watchdog()->lastWatched();
  if (device) issue.staged.follow(*device);
  return submitter_.submit(
      std::move(issue), strictBarrier(ring()).shape, [](Ring) { return agreedBarrier(); },
      &strictBarrier);
}

WorkPtr BackendPapilio::exchange(Issue issue, bool sends, std::optional<int> peer, int tag) {
  const at::Tensor& tensor = single(issue.inputs, issue.op);
  requireUsable(tensor, issue.op);
  engine::MessageRequest request;
  if (peer) {
    requireRoot(*peer, size_, issue.op);
    TORCH_CHECK_VALUE(*peer != rank_, "papilio: ", issue.op, " with itself (rank ", rank_, ")");
    request.peer = Rank{static_cast<std::uint32_t>(*peer)};
  }
  request.sends = sends;
  request.tag = tag;
  // A shorter message leaves the rest of the tensor as it is. On a device that would take another
  // copy of all of it, so there it has to fit.
  request.exact = !tensor.device().is_cpu();
  const Buffer buffer = bufferOf(sends           ? issue.staged.in(tensor)
                                 : request.exact ? issue.staged.out(tensor)
                                                 : issue.staged.inOut(tensor));
  request.data = buffer.data;
  request.bytes = buffer.bytes;
  request.shape = shapeFor(OpKind::message, tensor);
  return submitter_.submit(std::move(issue), std::move(request));
}

namespace {

// Negative tags belong to the backend itself.
int usersTag(int tag, const char* op) {
  TORCH_CHECK_VALUE(tag >= 0, "papilio: ", op, " tag ", tag, " must not be negative");
  return tag;
}

// Of what a new member is told; below those of monitored_barrier.
constexpr int kStateTags = -1000;

}  // namespace

WorkPtr BackendPapilio::sendState(const at::Tensor& tensor, int to, int channel) {
  return exchange({"send of state", c10d::OpType::SEND, c10d::kUnsetTimeout, {}, {tensor}, {}},
                  true, to, kStateTags - channel);
}

WorkPtr BackendPapilio::recvState(const at::Tensor& tensor, int from, int channel) {
  return exchange(
      {"recv of state", c10d::OpType::RECV, c10d::kUnsetTimeout, {tensor}, {tensor}, {}}, false,
      from, kStateTags - channel);
}

std::optional<WorkPtr> BackendPapilio::forwardMessage(const char* op, const Tensors& tensors,
                                                      int peer, bool sends) {
  const at::Tensor& tensor = single(tensors, op);
  requireUsable(tensor, op);
  if (!tensor.is_cuda() || requireRoot(peer, size_, op) == rank_) return {};
  return forwarding_.message(op, tensor, peer, sends);
}

WorkPtr BackendPapilio::send(Tensors& tensors, int to, int tag) {
  if (auto work = forwardMessage("send", tensors, to, true)) return *work;
  return exchange({"send", c10d::OpType::SEND, c10d::kUnsetTimeout, {}, tensors, {}}, true, to,
                  usersTag(tag, "send"));
}

WorkPtr BackendPapilio::recv(Tensors& tensors, int from, int tag) {
  if (auto work = forwardMessage("recv", tensors, from, false)) return *work;
  return exchange({"recv", c10d::OpType::RECV, c10d::kUnsetTimeout, tensors, tensors, {}}, false,
                  from, usersTag(tag, "recv"));
}

WorkPtr BackendPapilio::recvAnysource(Tensors& tensors, int tag) {
  return exchange({"recv", c10d::OpType::RECVANYSOURCE, c10d::kUnsetTimeout, tensors, tensors, {}},
                  false, std::nullopt, usersTag(tag, "recv"));
}

void BackendPapilio::monitoredBarrier(const c10d::BarrierOptions& opts, bool wait_all_ranks) {
  const bool unset = opts.timeout == c10d::kUnsetTimeout;
  MonitoredBarrier{group(), submitter_.contextFor("monitored_barrier", ring()),
                   ++monitored_barriers_, unset ? members_.timeout() : opts.timeout, wait_all_ranks}
      .run();
}

}  // namespace papilio::pg
