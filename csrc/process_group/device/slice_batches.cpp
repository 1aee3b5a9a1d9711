#include "process_group/device/slice_batches.hpp"

#include <algorithm>
#include <numeric>

#include "core/hash.hpp"
#include "process_group/device/device_queue.hpp"

namespace papilio::pg {

namespace {

std::vector<std::size_t> batchSizes(std::span<const std::shared_ptr<GpuCall>> calls,
                                    std::size_t most) {
  std::vector<std::uint64_t> numels;
  for (const auto& call : calls) numels.push_back(call->shape.numel);
  return fault::divideIntoBatches(numels, most);
}

// The head of the queue, and the calls right behind it that could be in an open batch or the next.
GpuCalls candidates(const GpuTurn& turn) {
  const GpuCall& head = *turn.call;
  GpuCalls calls{turn.call};
  for (auto& next : turn.queue.following(fault::kMaxOpenCalls + fault::kMaxBatch - 1)) {
    const bool matches = next->averager == head.averager && next->op && next->gpu == head.gpu &&
                         next->beside_nccl == head.beside_nccl &&
                         next->op->device() == head.op->device() &&
                         next->shape.codec == head.shape.codec;
    if (!matches) break;
    calls.push_back(std::move(next));
  }
  return calls;
}

}  // namespace

std::size_t SliceBatches::openCalls() const {
  std::size_t count = 0;
  for (const GpuBatch& batch : batches_) count += batch.calls().size();
  return count;
}

void SliceBatches::offer(const GpuTurn& turn, fault::HostBallot& ballot) {
  const GpuCalls calls = candidates(turn);
  const std::size_t first = openCalls();
  if (first == calls.size() || network_.network() == nullptr) return;
  const GpuBuffers::Layout layout = network_.layout();
  if (layout != 1 && (ballot.has_nccl == 0 || ballot.gpu == 0 || !reservation_.nccl.take())) return;
  const std::size_t closed = batches_.empty() ? 0 : batches_.front().calls().size();
  const std::size_t room = fault::kOpenBatches - (first == closed ? 0 : batches_.size() - 1);
  const std::vector<std::size_t> sizes = batchSizes(std::span(calls).subspan(first), room);
  const auto is_ready = [&](std::size_t index) {
    const GpuCall& call = *calls[index];
    if (call.recorded || !call.hasMemoryFor(layout)) return false;
    const auto has_its_memory = [&](const auto& other) {
      return other->memory->sharesBufferWith(*call.memory);
    };
    return call.op->hasInputs() &&
           std::ranges::none_of(std::span(calls).first(index).subspan(closed), has_its_memory);
  };
  turn.call->op->guard("the preparation of a collective", [&] {
    network_.reserve(ballot, reservation_.slabs);
    const std::size_t end = std::accumulate(sizes.begin(), sizes.end(), first);
    for (std::size_t index = first; index < end && is_ready(index); ++index) {
      ballot.calls[ballot.ready++] = calls[index]->signature();
    }
  });
}

void SliceBatches::open(const GpuTurn& turn, const fault::AttemptPlan& plan) {
  if (plan.calls == 0 || plan.nodes.size() == 1) return;
  network_.onChosen(plan.route);
  const GpuCalls calls = candidates(turn);
  auto opened = std::span(calls).subspan(openCalls(), plan.calls);
  for (const std::size_t count : batchSizes(opened, fault::kOpenBatches)) {
    const std::uint64_t seed = hashCombine(turn.ballots.last().seq.value, opened.size());
    batches_.emplace_back(GpuCalls(opened.begin(), opened.first(count).end()),
                          GpuBatch::Terms{plan, options_, size_, seed,
                                          NetworkLink::slabFor(plan.route, reservation_.slabs)},
                          host_, network_);
    opened = opened.subspan(count);
  }
}

GpuBatch& SliceBatches::start(const Ballots& ballots) {
  for (GpuBatch& batch : batches_) batch.start(ballots);
  return batches_.front();
}

void SliceBatches::discard(const Ballots& ballots, bool cancels) {
  for (GpuBatch& batch : batches_) batch.discard(ballots, cancels);
  batches_.clear();
}

void SliceBatches::releaseIfIdle() {
  if (batches_.empty()) reservation_ = {};
}

}  // namespace papilio::pg
