#include "process_group/device/gpu_batch.hpp"

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

namespace {

constexpr Duration kSupervisionPeriod = 20ms;

}  // namespace

bool GpuBatch::run(fault::HostBallot& ballot) {
  op().enqueue("the copy of a collective's input", [&] {
    for (const auto& call : calls_) call->buffers->fill(terms_.options.weight);
  });
  return terms_.plan.nodes.size() == 1 ? sumWithinHost(ballot) : averageBetweenNodes(ballot);
}

bool GpuBatch::sumWithinHost(fault::HostBallot& ballot) {
  HostCalls sums(host_.communicator());
  for (const auto& call : calls_) sums.sum(call->buffers->values());
  if (!host_.await(sums, ballots_.group())) return false;
  if (terms_.options.nonfinite != fault::NonFinite::drop) return true;
  op().enqueue("the scan of a sum", [&] {
    try {
      for (const auto& call : calls_) {
        ballot.nonfinite |= !at::isfinite(call->buffers->values()).all().item<bool>();
      }
    } catch (const c10::OutOfMemoryError&) {
      ballot.nonfinite = 1;  // a staged round needs no device memory to tell
    }
  });
  return true;
}

bool GpuBatch::averageBetweenNodes(fault::HostBallot& ballot) {
  slices::Network& network = *network_.network();
  const slices::Plan& plan = network.plan();
  const bool alone = plan.nodeSize() == 1;
  if (alone) op().awaitEnqueued("the copy of a collective's input");
  HostCalls collectives(alone ? nullptr : host_.communicator(), network.waker());
  slices::Network::Batch batch{
      terms_.plan.nodes, {}, terms_.plan.route, std::move(terms_.slab), &collectives};
  for (const auto& call : calls_) {
    const RoundShape& shape = call->shape;
    const GpuBuffers& buffers = *call->buffers;
    const std::uint64_t seed = hashCombine(
        schemaOf(shape, {}, {}).value, terms_.vote.value * fault::kMaxBatch + batch.entries.size());
    batch.entries.push_back(buffers.entry(shape.dtype, timesMean(shape, terms_.size), seed));
    const ElementRange slice = plan.slice(shape.numel);
    const auto offsetOf = [&](std::uint64_t element) {
      return static_cast<std::int64_t>(element * elementSize(shape.dtype));
    };
    const at::Tensor whole = buffers.gathered();
    collectives.scatter(buffers.values(), buffers.sum(), whole,
                        whole.slice(0, offsetOf(slice.start), offsetOf(slice.stop)));
  }

  auto future = network.run(std::move(batch));
  const std::string why_cancelled = supervise(future, collectives);
  std::optional<slices::Network::Outcome> outcome;
  std::string why_failed;
  op().guard("the average between the hosts", [&] {
    while (future.wait_for(kSupervisionPeriod) != std::future_status::ready) {
      host_.check(collectives, ballots_.group());
    }
    try {
      outcome = future.get();
    } catch (const slices::DeviceError&) {
      throw;
    } catch (const std::exception& error) {
      why_failed = error.what();
    }
  });
  if (!outcome || !why_cancelled.empty()) {
    network_.fail(why_cancelled.empty() ? why_failed : why_cancelled, false);
    host_.await(collectives, ballots_.group());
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
std::string GpuBatch::supervise(const std::future<slices::Network::Outcome>& outcome,
                                HostCalls& calls) {
  slices::Network& network = *network_.network();
  // The attempt must end before ranks that wait in the next vote consider this one late.
  const Duration limit = terms_.options.patience / 2;
  std::uint64_t progress = network.progress();
  Duration stalled{};
  std::string why;
  // Short periods at first notice a lost rank quickly, and longer ones cost a long attempt little.
  const Duration longest = slices::progressPeriod(terms_.options.patience);
  for (Duration period = std::min(kSupervisionPeriod, longest);
       why.empty() && outcome.wait_for(period) != std::future_status::ready;
       period = std::min(2 * period, longest)) {
    const std::uint64_t before = std::exchange(progress, network.progress());
    stalled = progress == before ? stalled + period : Duration{};
    if (!host_.check(calls, ballots_.group())) why = "NCCL has failed";
    if (stalled > limit)
      why = "nothing has moved for half of patience (" + papilio::milliseconds(limit) + ")";
    if (ballots_.isOverdue()) why = "the call has timed out";
    if (ballots_.group().aborted()) why = "the group has ended";
  }
  if (!why.empty()) network.cancel(why);
  return why;
}

void GpuBatch::deliver() {
  for (const auto& call : calls_) {
    call->op->deliver([buffers = std::move(*call->buffers),
                       times = timesMean(call->shape, terms_.size),
                       over = terms_.plan.weight()] { return buffers.result(times, over); });
    call->buffers.reset();
  }
  GpuCounters& counters = gpuCounters();
  const bool within_host = terms_.plan.nodes.size() == 1;
  (within_host ? counters.calls_within_host
               : counters.calls[static_cast<std::size_t>(terms_.plan.route)]) += calls_.size();
  ++counters.batches;
  if (calls_.size() > counters.largest_batch) counters.largest_batch = calls_.size();
}

}  // namespace papilio::pg
