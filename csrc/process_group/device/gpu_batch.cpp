#include "process_group/device/gpu_batch.hpp"

#include <algorithm>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

namespace {

constexpr Duration kSupervisionPeriod = 20ms;

}  // namespace

void GpuBatch::start(const Ballots& ballots) {
  if (!buffers_.empty()) return;
  const GpuBuffers::Layout layout = network_.layout();
  for (const auto& call : calls_) {
    TORCH_CHECK(call->memory->awaitTurn([&] { return ballots.hasExpired(); }),
                "the result of an earlier all-reduce has not reached its tensor in time");
    buffers_.emplace_back(call->memory, call->op->staged().onDevice(), layout);
  }
  op().enqueue("the copy of a collective's input", [&] {
    for (GpuBuffers& buffers : buffers_) buffers.fill(terms_.options.weight);
  });
  slices::Network& network = *network_.network();
  const slices::Plan& plan = network.plan();
  std::vector<slices::BatchEntry> entries;
  std::vector<HostCalls::Slices> slices;
  for (const auto& call : calls_) {
    const RoundShape& shape = call->shape;
    const GpuBuffers& buffers = buffers_[entries.size()];
    const std::uint64_t seed =
        hashCombine(schemaOf(shape, {}, {}).value, hashCombine(terms_.seed, entries.size()));
    entries.push_back(buffers.entry(shape.dtype, timesMean(shape, terms_.size), seed));
    const ElementRange slice = plan.slice(shape.numel);
    const auto offsetOf = [&](std::uint64_t element) {
      return static_cast<std::int64_t>(element * elementSize(shape.dtype));
    };
    const at::Tensor whole = buffers.gathered();
    slices.push_back({buffers.values(), buffers.second(), whole,
                      whole.slice(0, offsetOf(slice.start), offsetOf(slice.stop))});
  }
  op().awaitEnqueued("the copy of a collective's input");
  host_calls_.emplace(plan.nodeSize() == 1 ? nullptr : host_.communicator(), std::move(slices),
                      network.waker());
  outcome_ = network.run({terms_.plan.nodes, std::move(entries), terms_.plan.route,
                          std::move(terms_.slab), &*host_calls_});
}

bool GpuBatch::finish(fault::HostBallot& ballot, const Ballots& ballots) {
  const bool has_results = finishBetweenNodes(ballot, ballots);
  return awaitHostCalls(ballots) && has_results;
}

void GpuBatch::discard(const Ballots& ballots, bool cancels) {
  if (!host_calls_) return;
  if (outcome_.valid()) {
    if (cancels && network_.network()) network_.network()->cancel("an earlier call has failed");
    fault::HostBallot unused;
    finishBetweenNodes(unused, ballots);
  }
  awaitHostCalls(ballots);
}

bool GpuBatch::awaitHostCalls(const Ballots& ballots) {
  const bool have_ended = host_.await(*host_calls_, ballots.group());
  host_calls_.reset();
  if (have_ended) return true;
  for (const GpuBuffers& buffers : buffers_) buffers.memory().spoil();
  op().awaitEnqueued("the copy of a collective's input");
  return false;
}

bool GpuBatch::finishBetweenNodes(fault::HostBallot& ballot, const Ballots& ballots) {
  slices::Network* network = network_.network();  // the failure of an earlier batch has closed it
  const std::string why_cancelled = network != nullptr ? supervise(*network, ballots) : "";
  std::optional<slices::Network::Outcome> outcome;
  std::string why_failed;
  op().guard("the average between the hosts", [&] {
    try {
      outcome = outcome_.get();
    } catch (const slices::DeviceError&) {
      throw;
    } catch (const std::exception& error) {
      why_failed = error.what();
    }
  });
  if (network == nullptr) return false;
  if (!outcome || !why_cancelled.empty()) {
    network_.fail(why_cancelled.empty() ? why_failed : why_cancelled, false);
    return false;
  }
  ballot.balance = outcome->totals.balance;
  ballot.result = outcome->totals.result;
  ballot.nonfinite = outcome->totals.nonfinite;
  ballot.drift = outcome->totals.drift;
  ballot.magnitude = outcome->totals.magnitude;
  gpuCounters().sent += outcome->traffic.sent;
  gpuCounters().received += outcome->traffic.received;
  gpuCounters().averages += outcome->traffic.averages;
  return true;
}

// It counts periods, so the time in which the whole process was stopped does not count.
std::string GpuBatch::supervise(slices::Network& network, const Ballots& ballots) {
  // The attempt must end before ranks that wait in the next vote consider this one late.
  const Duration limit = terms_.options.patience / 2;
  std::uint64_t progress = network.progress();
  Duration stalled{};
  std::string why;
  // Short periods at first notice a lost rank quickly, and longer ones cost a long attempt little.
  const Duration longest = slices::progressPeriod(terms_.options.patience);
  for (Duration period = std::min(kSupervisionPeriod, longest);
       why.empty() && outcome_.wait_for(period) != std::future_status::ready;
       period = std::min(2 * period, longest)) {
    const std::uint64_t before = std::exchange(progress, network.progress());
    stalled = progress == before ? stalled + period : Duration{};
    if (!host_.check(*host_calls_, ballots.group())) why = "NCCL has failed";
    if (stalled > limit)
      why = "nothing has moved for half of patience (" + papilio::milliseconds(limit) + ")";
    if (ballots.isOverdue()) why = "the call has timed out";
    if (ballots.group().aborted()) why = "the group has ended";
  }
  if (!why.empty()) network.cancel(why);
  return why;
}

void GpuBatch::deliver() {
  for (std::size_t index = 0; index < calls_.size(); ++index) {
    calls_[index]->op->deliver([buffers = std::move(buffers_[index])] { return buffers.result(); });
  }
  gpuCounters().calls[static_cast<std::size_t>(terms_.plan.route)] += calls_.size();
}

}  // namespace papilio::pg
