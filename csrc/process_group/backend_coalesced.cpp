// Several collectives at once: coalesced calls and coalescing blocks.
#include "process_group/backend.hpp"
#include "process_group/collectives/tensors.hpp"
#include "process_group/work/work_in_streams.hpp"
#include "process_group/work/work_together.hpp"

namespace papilio::pg {

namespace {

void requirePairs(std::size_t outputs, std::size_t inputs, const char* what) {
  TORCH_CHECK_VALUE(outputs == inputs && inputs > 0, "papilio: ", what,
                    " needs as many outputs as inputs, at least one; got ", outputs, " and ",
                    inputs);
}

}  // namespace

WorkPtr BackendPapilio::together(c10d::OpType type, const char* title, const Tensors& inputs,
                                 Tensors outputs, const std::function<WorkPtr(std::size_t)>& part) {
  const auto issue = [&] {
    const Coalescing::OneCall one_call(submitter_.coalescing());
    std::vector<WorkPtr> parts;
    for (std::size_t i = 0; i < inputs.size(); ++i) parts.push_back(part(i));
    return parts;
  };
  return c10::make_intrusive<WorkTogether>(rank_, type, title, inputs, issue, std::move(outputs),
                                           submitter_.ledger());
}

// Everything is checked before the first one is issued: a call that throws has sent nothing.

WorkPtr BackendPapilio::allreduce_coalesced(Tensors& tensors,
                                            const c10d::AllreduceCoalescedOptions& opts) {
  TORCH_CHECK_VALUE(!tensors.empty(), "papilio: all_reduce_coalesced needs at least one tensor");
  for (const auto& tensor : tensors) {
    requireUsable(tensor, "all_reduce_coalesced");
    requireApart(tensor);
    operationOf(opts.reduceOp, dtypeOf(tensor));
  }
  if (tensors[0].is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors&) {
      return nccl.allreduce_coalesced(out, opts);
    };
    if (auto work =
            forwarding_.collective({"all_reduce",
                                    reductionOf(OpKind::allreduce, tensors[0], opts.reduceOp),
                                    opts,
                                    tensors,
                                    {}},
                                   launch))
      return *work;
  }
  return together(c10d::OpType::ALLREDUCE_COALESCED, "papilio:all_reduce", tensors, tensors,
                  [&](std::size_t i) {
                    Tensors one{tensors[i]};
                    return allreduce(one, opts);
                  });
}

WorkPtr BackendPapilio::allgather_coalesced(std::vector<Tensors>& outputs, Tensors& inputs,
                                            const c10d::AllgatherOptions& opts) {
  TORCH_CHECK_VALUE(outputs.size() == static_cast<std::size_t>(size_) && !inputs.empty(),
                    "papilio: all_gather_coalesced needs inputs and one output list per rank, got ",
                    inputs.size(), " inputs and ", outputs.size(), " lists for ", size_, " ranks");
  Tensors all;
  for (const auto& list : outputs) {
    requirePairs(list.size(), inputs.size(), "all_gather_coalesced");
    all = joined(std::move(all), list);
  }
  std::vector<std::vector<Tensors>> by_input;
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    requireUsable(inputs[i], "all_gather_coalesced input");
    by_input.push_back({Tensors()});
    for (const auto& list : outputs) by_input[i][0].push_back(list[i]);
    requireUneven(by_input[i][0], ring(), inputs[i], "all_gather_coalesced output");
  }
  for (const auto& output : all) requireApart(output);
  return together(c10d::OpType::ALLGATHER_COALESCED, "papilio:all_gather", inputs, std::move(all),
                  [&](std::size_t i) {
                    Tensors one{inputs[i]};
                    return allgather(by_input[i], one, opts);
                  });
}

WorkPtr BackendPapilio::all_gather_single_coalesced(Tensors& outputs, Tensors& inputs,
                                                    const c10d::AllgatherOptions& opts) {
  requirePairs(outputs.size(), inputs.size(), "all_gather_single_coalesced");
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    requireWhole(outputs[i], inputs[i], size_, "all_gather_single_coalesced");
    requireApart(outputs[i]);
  }
  if (inputs[0].is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return compat::allGatherSingleCoalesced(nccl, out, in, opts);
    };
    if (auto work = forwarding_.collective(
            {"all_gather", shapeFor(OpKind::allgather, inputs[0]), opts, outputs, inputs}, launch))
      return *work;
  }
  return together(c10d::OpType::COALESCED, "papilio:all_gather", inputs, outputs,
                  [&](std::size_t i) { return all_gather_single(outputs[i], inputs[i], opts); });
}

WorkPtr BackendPapilio::reduce_scatter_single_coalesced(Tensors& outputs, Tensors& inputs,
                                                        const c10d::ReduceScatterOptions& opts) {
  requirePairs(outputs.size(), inputs.size(), "reduce_scatter_single_coalesced");
  for (std::size_t i = 0; i < inputs.size(); ++i) {
    requireWhole(inputs[i], outputs[i], size_, "reduce_scatter_single_coalesced");
    requireApart(outputs[i]);
    operationOf(opts.reduceOp, dtypeOf(inputs[i]));
  }
  if (inputs[0].is_cuda()) {
    const auto launch = [&](c10d::Backend& nccl, Tensors& out, Tensors& in) {
      return compat::reduceScatterSingleCoalesced(nccl, out, in, opts);
    };
    if (auto work = forwarding_.collective(
            {"reduce_scatter", reductionOf(OpKind::reduce_scatter, outputs[0], opts.reduceOp), opts,
             outputs, inputs},
            launch))
      return *work;
  }
  return together(
      c10d::OpType::COALESCED, "papilio:reduce_scatter", inputs, outputs,
      [&](std::size_t i) { return reduce_scatter_single(outputs[i], inputs[i], opts); });
}

void BackendPapilio::startCoalescing() {
  submitter_.coalescing().startBlock();
  forwarding_.startBlock();
}

WorkPtr BackendPapilio::endCoalescing() {
  auto parts = submitter_.coalescing().endBlock();
  if (auto forwarded = forwarding_.endBlock(); !forwarded.empty()) {
    parts.append_range(forwarded);
    if (parts.size() == 1) return parts.front();
    return c10::make_intrusive<WorkInStreams>(rank_, std::move(parts), Tensors{});
  }
  Tensors outputs;
  for (const auto& part : parts) outputs = joined(std::move(outputs), part->result());
  return c10::make_intrusive<WorkTogether>(
      rank_, c10d::OpType::COALESCED, nullptr, Tensors{}, [&] { return std::move(parts); },
      std::move(outputs), submitter_.ledger());
}

}  // namespace papilio::pg
