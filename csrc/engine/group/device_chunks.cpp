#include "engine/group/device_chunks.hpp"

#include <utility>

#include "core/kinds.hpp"
#include "engine/memory/device_work.hpp"

namespace papilio::engine {

// Whose data was NaN or infinite is known when the device is done.
struct DeviceChunks::UnderWay {
  // It may outlive the group, and so has none of its memory: a copy takes that of the heap.
  Reduction job;
  Reduced then;
  BlockRef own{};  // this rank's data: its tensor may have changed hands before the second look
  std::vector<std::shared_ptr<const unsigned>> nonfinite{};  // of the result, then of each input
  void finish() { then(job); }
};

DeviceWork* DeviceChunks::open() {
  if (device_ == nullptr && group_.config.device) {
    device_ = group_.config.device();
    if (device_ != nullptr) group_.host.watch(*device_);
  }
  if (device_ != nullptr) device_->adoptThread();
  return device_;
}

void DeviceChunks::whenDone(std::function<void()> step) {
  device_->then([lives = std::weak_ptr(lives_), step = std::move(step)] {
    if (!lives.expired()) step();
  });
}

BlockRef DeviceChunks::allocate(std::uint64_t bytes) {
  auto payload = device_->block(static_cast<std::uint32_t>(bytes));
  return payload ? group_.host.pool().adopt(std::move(payload), *device_) : BlockRef();
}

BlockRef DeviceChunks::copyOf(DType dtype, const std::byte* data, std::uint64_t numel) {
  BlockRef out = allocate(numel * elementSize(dtype));
  const ReduceInput input{data, 1.0F};
  if (out) device_->average(dtype, {&input, 1}, numel, 1.0, out.data());
  return out;
}

KeptChunk DeviceChunks::stage(Call& call, ChunkIndex chunk) {
  return {copyOf(call.shape.dtype, call.input(chunk), call.layout.range(chunk).size())};
}

// Its way has checksums of its own.
bool DeviceChunks::apply(Call& call, const DataHeader& header, const Incoming& result) {
  if (result.on_device) applyKept(call, header.chunk, result.on_device);
  return static_cast<bool>(result.on_device);
}

void DeviceChunks::applyKept(Call& call, ChunkIndex chunk, const BlockRef& result) {
  const ReduceInput input{result.data(), 1.0F};
  device_->average(call.shape.dtype, {&input, 1}, call.layout.range(chunk).size(), 1.0,
                   call.output(chunk));
  device_->keep(result);
}

void DeviceChunks::fillLocal(const Call& call, ChunkIndex chunk) {
  std::byte* data = call.output(chunk);
  if (group_.config.options.fallback == fault::Fallback::zero) {
    return device_->zero(data, call.layout.bytes(chunk));
  }
  if (call.shape.op == ReduceOp::avg) return;
  const ReduceInput input{data, 1.0F};
  device_->average(call.shape.dtype, {&input, 1}, call.layout.range(chunk).size(),
                   timesMean(call.shape, group_.config.size), data);
}

void DeviceChunks::reduce(Reduction& job, const Reduced& then) {
  const auto work = std::make_shared<UnderWay>(UnderWay{job, then});
  Reduction& copy = work->job;
  copy.result.block = allocate(copy.payload_bytes);
  bool room = static_cast<bool>(copy.result.block);
  for (std::size_t k = 0; k < copy.ranks.size() && room; ++k) {
    if (copy.ranks[k] != group_.config.rank) continue;
    work->own = copyOf(copy.shape.dtype, copy.inputs[k].data, copy.numel);
    room = static_cast<bool>(work->own);
    if (room) copy.inputs[k].data = work->own.data();
  }
  if (!room) {
    group_.log(LogLevel::error, copy.key.seq, "out of GPU memory for the all-reduce");
    copy.ranks.clear();
  }
  if (copy.ranks.empty()) return work->finish();
  average(copy);
  if (!copy.dropsNonFinite()) return whenDone([work] { work->finish(); });
  work->nonfinite.push_back(device_->scan(copy.shape.dtype, copy.result.block.data(), copy.numel));
  whenDone([this, work] { findNonFinite(work); });
}

void DeviceChunks::average(Reduction& job) {
  std::vector<ReduceInput> inputs;
  for (const auto& input : job.inputs) inputs.push_back({input.data, input.weight});
  device_->average(job.shape.dtype, inputs, job.numel, job.factor(), job.result.block.data());
}

void DeviceChunks::findNonFinite(const std::shared_ptr<UnderWay>& work) {
  if (*work->nonfinite.front() == 0) return work->finish();
  work->nonfinite.clear();
  for (const auto& input : work->job.inputs) {
    work->nonfinite.push_back(device_->scan(work->job.shape.dtype, input.data, work->job.numel));
  }
  whenDone([this, work] {
    std::vector<std::size_t> which;
    for (std::size_t k = 0; k < work->nonfinite.size(); ++k) {
      if (*work->nonfinite[k] != 0) which.push_back(k);
    }
    if (!work->job.leaveOut(which)) return work->finish();
    average(work->job);
    whenDone([work] { work->finish(); });
  });
}

}  // namespace papilio::engine
