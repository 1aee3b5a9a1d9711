#include "process_group/forwarding/forwarding.hpp"

#include <c10/util/ScopeExit.h>

#include <algorithm>

#include "process_group/collectives/tensors.hpp"
#include "process_group/work/work_in_streams.hpp"

namespace papilio::pg {

namespace {

bool suitsNccl(const at::Tensor& tensor, const RoundShape& shape) {
  const bool reduces = std::ranges::contains(
      std::array{OpKind::allreduce, OpKind::reduce, OpKind::reduce_scatter}, shape.kind);
  switch (tensor.scalar_type()) {
    case at::kHalf:
    case at::kBFloat16:
    case at::kFloat:
    case at::kDouble: return true;
    case at::kByte:
    case at::kChar:
    case at::kInt:
    case at::kLong:
      return !reduces || std::ranges::contains(std::array{ReduceOp::sum, ReduceOp::product,
                                                          ReduceOp::min, ReduceOp::max},
                                               shape.op);
    case at::kBool:
    case at::kFloat8_e4m3fn:
    case at::kFloat8_e5m2: return !reduces;
    default: return false;
  }
}

// The ranks' strides may differ, and elements meet by their index. So each tensor that is not plain
// gets a contiguous copy, and the outputs are copied back in stream order.
class PlainCopies {
 public:
  Tensors of(Tensors tensors) {
    for (at::Tensor& tensor : tensors) {
      if (isPlain(tensor)) continue;
      const auto is_it = [&](const auto& pair) { return pair.first.is_same(tensor); };
      if (const auto found = std::ranges::find_if(pairs_, is_it); found != pairs_.end()) {
        tensor = found->second;
        continue;
      }
      const at::Tensor copy = at::empty(tensor.sizes(), tensor.options()).copy_(tensor);
      tensor = pairs_.emplace_back(tensor, copy).second;
    }
    return tensors;
  }

  // Returns what stands for `work`.
  WorkPtr deliver(WorkPtr work, int rank, const Tensors& outputs) const {
    if (pairs_.empty()) return work;
    if (work) work->wait();
    for (const auto& [tensor, copy] : pairs_) {
      const auto is_it = [&](const at::Tensor& output) { return output.is_same(tensor); };
      if (std::ranges::any_of(outputs, is_it)) tensor.copy_(copy);
    }
    return c10::make_intrusive<WorkInStreams>(rank, std::vector<WorkPtr>{}, outputs,
                                              pairs_.front().first.device());
  }

 private:
  std::vector<std::pair<at::Tensor, at::Tensor>> pairs_;
};

}  // namespace

std::shared_ptr<Forwarder> Forwarding::current() const {
  const auto active = members_.forked() ? nullptr : members_.current();
  return active ? active->forwarder : nullptr;
}

std::optional<WorkPtr> Forwarding::collective(Collective call, const Launch& launch) {
  const Tensors tensors = joined(call.outputs, call.inputs);
  const c10::Device device = tensors.front().device();
  const auto is_suitable = [&](const at::Tensor& tensor) {
    return tensor.device() == device && suitsNccl(tensor, call.shape);
  };
  if (!std::ranges::all_of(tensors, is_suitable) || submitter_.coalescing().inOneCall()) return {};
  if (!policy_.cannotSurviveLoss(call.shape)) return {};
  const auto forwarder = members_.active(call.op)->forwarder;
  if (!forwarder) return {};
  policy_.requireUnreserved(call.op);
  std::ranges::for_each(call.outputs, requireApart);
  if (!agree(*forwarder, device)) return {};
  if (auto refusal = refuse(call.op, forwarder->failed())) return refusal;
  submitter_.beforeForwarding(call.op, call.shape, call.outputs, call.inputs);
  const at::AutoDispatchBelowADInplaceOrView untracked;
  PlainCopies copies;
  Tensors outputs = copies.of(call.outputs);
  Tensors inputs = copies.of(call.inputs);
  WorkPtr work =
      forwarder->collective(device, members_.timeout(), !call.call.awaited,
                            [&](c10d::Backend& nccl) { return launch(nccl, outputs, inputs); });
  work = copies.deliver(std::move(work), backend_.getRank(), call.outputs);
  if (work) forwarder->addToBlock(work);
  return work;
}

// The peer cannot be asked. But a script for NCCL has a GPU for each rank, and uses neither tags
// nor receives from any source.
std::optional<WorkPtr> Forwarding::message(const char* op, const at::Tensor& tensor, int peer,
                                           bool sends) {
  if (!members_.spec().replaces_nccl || policy_.trainsAlone() || !policy_.mayEndProcess())
    return {};
  const auto forwarder = members_.active(op)->forwarder;
  if (!forwarder || forwarder->isUsable() == false) return {};
  const Rank other{static_cast<std::uint32_t>(peer)};
  if (auto refusal = refuse(op, forwarder->failed() & only(other))) return refusal;
  submitter_.watch(tensor.device());
  return forwarder->message({tensor, other, sends}, members_.timeout());
}

bool Forwarding::agree(Forwarder& forwarder, c10::Device device) {
  if (const auto is_usable = forwarder.isUsable()) return *is_usable;
  submitter_.watch(device);
  Forwarder::Offer own = forwarder.offer(device);
  constexpr auto kBytes = static_cast<std::int64_t>(sizeof own);
  at::Tensor input = at::from_blob(&own, {kBytes}, at::kByte).clone();
  at::Tensor offers = at::empty({backend_.getSize() * kBytes}, at::kByte);
  const auto restore = c10::make_scope_exit(
      [before = exchangeModeOverride(ModeOverride::internal)] { exchangeModeOverride(before); });
  backend_.all_gather_single(offers, input, {})->wait();
  forwarder.decide({static_cast<const Forwarder::Offer*>(offers.const_data_ptr()),
                    static_cast<std::size_t>(backend_.getSize())});
  return *forwarder.isUsable();
}

// Nothing has been launched, so the script can be told.
std::optional<WorkPtr> Forwarding::refuse(const char* op, const ContributorSet& failed) {
  if (failed.empty()) return {};
  WorkPtr work = submitter_.ended(
      op, members_.timeout(),
      {fault::ErrorKind::peer_failed, failed, Reason::dead,
       "this call needs that rank's data; start the job again from its checkpoint"});
  submitter_.coalescing().addToBlock(work);
  return work;
}

void Forwarding::startBlock() {
  if (const auto forwarder = current()) forwarder->startBlock();
}

std::vector<WorkPtr> Forwarding::endBlock() {
  const auto forwarder = current();
  return forwarder ? forwarder->endBlock() : std::vector<WorkPtr>{};
}

}  // namespace papilio::pg
