#include "process_group/device/running_sums.hpp"

#include <c10/core/StreamGuard.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cmath>
#include <ranges>
#include <thread>

#include "core/kinds.hpp"
#include "process_group/device/streams.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

namespace {

void pollUntil(const std::function<bool(Duration waited)>& condition) {
  constexpr Duration kLongestPause = 100us;
  constexpr Duration kLongWait = 1s;  // for a late rank, so a step has been lost anyway
  const auto began = slices::Clock::now();
  for (Duration waited{}; !condition(waited); waited = slices::Clock::now() - began) {
    const Duration longest = waited < kLongWait ? kLongestPause : 10 * kLongestPause;
    std::this_thread::sleep_for(std::min(slices::pauseAfter(waited), longest));
  }
}

// The sum of the bits as integers of the same width, which wraps around.
at::Tensor checksumOf(const at::Tensor& values) {
  const at::ScalarType type = values.element_size() == 2 ? at::kShort : at::kInt;
  return values.view(-1).view(type).sum(type);
}

}  // namespace

GpuCall* RunningSums::next(bool is_issuing) {
  if (!vote_.allowsNext() || terms_.communicator->isClosed()) return nullptr;
  const Entry& entry = entries_[vote_.launched()];
  const bool is_free = entry.call->op->device() == terms_.communicator->device() &&
                       !entry.call->op->hasOpenPredecessors();
  return entry.is_issuing == is_issuing && is_free ? entry.call.get() : nullptr;
}

bool RunningSums::hasRoomFor(const GpuCall& call) const {
  return vote_.hasRoom() && call.memory->hasTurn();
}

void RunningSums::issue(const std::shared_ptr<GpuCall>& call) {
  std::unique_lock lock(mutex_);
  entries_.push_back({call});
  vote_.issue(call->signature(),
              call->op && !call->recorded && call->hasMemoryFor(GpuBuffers::kInPlace));
  // The peers may need a later call of this thread before they can issue theirs.
  changed_.wait_for(lock, patience_, [&] { return next(true) == nullptr || hasRoomFor(*call); });
  lock.unlock();
  launchNext(true);
  lock.lock();
  if (!entries_.empty()) entries_.back().is_issuing = false;  // unless it is committed already
}

bool RunningSums::launchNext(bool is_issuing) {
  std::unique_lock lock(mutex_);
  const auto can_launch = [&] {
    const GpuCall* call = next(is_issuing);
    return call != nullptr && hasRoomFor(*call);
  };
  if (!can_launch()) return false;
  lock.unlock();
  const std::lock_guard launching(launching_);
  lock.lock();
  if (!can_launch()) return false;
  Entry& entry = entries_[vote_.launched()];
  const std::size_t slot = entry.slot = launches_++ % fault::kMaxOpenCalls;
  static_cast<Marks*>(marks_.data_ptr())[slot] = {};
  if (vote_.launched() == 0 && !vote_.isOpened()) {
    terms_.communicator->supervise(Communicator::Phase::early_call);
  }
  vote_.onLaunch();
  const auto call = entry.call;
  const Terms terms = terms_;
  lock.unlock();
  call->op->guard("the launch of a sum", [&] { enqueue(*call, slot, terms); });
  return true;
}

// No sum of the group is in flight, so this may wait for the device.
void RunningSums::prepare(DeviceOp& op) {
  const std::lock_guard launching(launching_);
  if (stream_ && stream_->device() == op.device()) return;
  op.run("the preparation of a collective", [&] {
    constexpr auto kWords = static_cast<std::int64_t>(fault::kMaxOpenCalls * sizeof(Marks) / 8);
    marks_ = at::empty({kWords}, at::dtype(at::kLong).pinned_memory(true));
    one_ = at::ones({1}, at::dtype(at::kLong).device(op.device()));
    divisor_ = at::empty({}, at::dtype(at::kDouble).device(op.device()));
    stream_ = takeStream(op.device());
  });
}

void RunningSums::mark(std::size_t slot, std::size_t offset, const at::Tensor& value) {
  const auto first = static_cast<std::int64_t>(slot * sizeof(Marks) + offset);
  marks_.view(value.scalar_type())
      .narrow(0, first / value.element_size(), 1)
      .copy_(value.view(-1), /*non_blocking=*/true);
}

void RunningSums::enqueue(const GpuCall& call, std::size_t slot, const Terms& terms) {
  const c10::StreamGuard guard(*stream_);
  const at::AutoDispatchBelowADInplaceOrView untracked;
  const at::Tensor& tensor = call.op->staged().onDevice();
  GpuBuffers buffers(call.memory, tensor, GpuBuffers::kInPlace);
  call.op->precede(*stream_);
  mark(slot, offsetof(Marks, has_input), one_);
  buffers.fill(1);
  const bool is_plain = !buffers.second().defined();
  const at::Tensor values = is_plain ? tensor : buffers.second().copy_(buffers.values());
  if (!enqueueSum(values, call.shape, terms)) return;
  if (!is_plain) tensor.copy_(values.view(tensor.sizes()));
  try {
    if (terms.spans_hosts) mark(slot, offsetof(Marks, checksum), checksumOf(values));
    if (scans_) {
      mark(slot, offsetof(Marks, magnitude),
           at::linalg_vector_norm(values, INFINITY).to(at::kDouble));
    }
  } catch (const c10::OutOfMemoryError&) {
    return terms.communicator->close();  // a staged round needs no device memory
  }
  mark(slot, offsetof(Marks, has_finished), one_);
}

bool RunningSums::enqueueSum(const at::Tensor& values, const RoundShape& shape,
                             const Terms& terms) {
  const double times = timesMean(shape, size_);
  if (terms.weight != 1) values.mul_(terms.weight);
  // NCCL multiplies by the reciprocal before it adds. That is exact for a power of two, and keeps
  // float16 from overflowing.
  const bool averages = times == 1 && terms.total == terms.members &&
                        (std::has_single_bit(terms.members) || shape.dtype == DType::float16);
  if (!terms.communicator->sumInStream(values, averages)) {
    was_interrupted_ = true;
    return false;
  }
  if (averages || times == terms.total) return true;
  if (times != 1 && values.element_size() == 2) {
    values.mul_(times / terms.total);  // rounds once
    return true;
  }
  if (times != 1) values.mul_(times);
  values.div_(divisor_.fill_(terms.total));  // with a scalar, CUDA would use the reciprocal
  return true;
}

RunningSums::Marks RunningSums::marksOf(const Entry& entry) const {
  Marks& marks = static_cast<Marks*>(marks_.data_ptr())[entry.slot];
  const auto read = []<class T>(T& word) { return std::atomic_ref(word).load(); };
  if (read(marks.has_finished) == 0) return {read(marks.has_input), 0, 0, 0};
  return {1, 1, read(marks.checksum), read(marks.magnitude)};
}

bool RunningSums::await(GpuCall& call, const Ballots& ballots, bool is_closing) {
  if (call.memory) call.memory->awaitTurn([&] { return ballots.hasExpired(); });
  while (launchNext(false)) continue;
  std::unique_lock lock(mutex_);
  TORCH_CHECK(entries_.front().call.get() == &call, "an earlier all-reduce has failed");
  if (vote_.launched() == 0) return true;
  const Entry entry = entries_.front();
  const auto communicator = terms_.communicator;
  lock.unlock();
  const auto is_given_up = [&] { return ballots.hasExpired() || call.op->isCancelled(); };
  const auto is_over = [&] { return communicator->isClosed() || is_given_up(); };
  if (marksOf(entry).has_input == 0) {
    call.op->guard("the program's work before a collective", [&] {
      pollUntil([&](Duration) { return marksOf(entry).has_input != 0 || is_over(); });
    });
    deviceCaughtUp() = std::chrono::steady_clock::now();
  }
  // An early vote lets the group's rules measure and judge a late rank.
  const Duration limit = is_closing ? Duration::max() : std::min<Duration>(patience_ / 50, 100ms);
  pollUntil([&](Duration waited) {
    return marksOf(entry).has_finished != 0 || waited > limit || is_over();
  });
  return !is_given_up();
}

// An aborted kernel ends like any other, and its marks follow.
RunningSums::Finished RunningSums::finished() {
  std::unique_lock lock(mutex_);
  Finished out;
  for (const Entry& entry : entries_ | std::views::take(vote_.launched())) {
    const Marks marks = marksOf(entry);
    if (marks.has_finished == 0) break;
    out.push_back({static_cast<std::uint32_t>(marks.checksum), !std::isfinite(marks.magnitude)});
  }
  const auto communicator = terms_.communicator;
  lock.unlock();
  return !out.empty() && communicator->isIntact(patience_ / 2) ? out : Finished{};
}

void RunningSums::describe(fault::HostBallot& ballot, const Finished& finished) {
  const std::lock_guard lock(mutex_);
  vote_.describe(ballot, finished);
}

GpuCalls RunningSums::oldest(std::size_t count) {
  const std::lock_guard lock(mutex_);
  GpuCalls calls;
  for (const Entry& entry : entries_ | std::views::take(count)) calls.push_back(entry.call);
  return calls;
}

bool RunningSums::isOpened() {
  const std::lock_guard lock(mutex_);
  return vote_.isOpened();
}

void RunningSums::onVerdict(const fault::RunVerdict& verdict, Terms terms) {
  const GpuCalls calls = oldest(std::max<std::size_t>(verdict.committed, 1));
  std::unique_lock lock(mutex_);
  if (verdict.proceeds && vote_.launched() == 0) {
    lock.unlock();
    prepare(*calls.front()->op);
    lock.lock();
  }
  vote_.onVerdict(verdict);
  for (const auto& call : calls | std::views::take(verdict.committed)) {
    call->memory.reset();
    entries_.pop_front();
  }
  changed_.notify_all();
  if (!verdict.proceeds && verdict.committed == 0) return;
  terms_ = std::move(terms);
  using enum Communicator::Phase;
  terms_.communicator->supervise(verdict.proceeds       ? std::optional(call)
                                 : vote_.launched() > 0 ? std::optional(early_call)
                                                        : std::nullopt);
}

void RunningSums::retire(GpuCall& call, const std::function<void()>& abort) {
  std::unique_lock lock(mutex_);
  const auto is_it = [&](const Entry& entry) { return entry.call.get() == &call; };
  if (std::ranges::none_of(entries_, is_it)) return;
  GpuCalls launched;
  for (const Entry& entry : entries_ | std::views::take(vote_.launched())) {
    launched.push_back(entry.call);
  }
  // Earlier calls are left only if the group has ended before their turn.
  for (bool is_done = false; !is_done; entries_.pop_front()) {
    is_done = is_it(entries_.front());
    vote_.onStaged();
  }
  const auto communicator = std::exchange(terms_, {}).communicator;
  changed_.notify_all();
  lock.unlock();
  if (launched.empty()) {
    if (communicator) communicator->supervise(std::nullopt);
    return;
  }
  communicator->close();
  abort();
  launched.front()->op->guard("the restoration of a sum's input", [&] {
    const std::lock_guard launching(launching_);
    if (std::exchange(was_interrupted_, false)) communicator->ended().wait();
    const c10::StreamGuard guard(*stream_);
    const at::AutoDispatchBelowADInplaceOrView untracked;
    for (const auto& one : launched) {
      const at::Tensor& tensor = one->op->staged().onDevice();
      tensor.copy_(GpuBuffers(one->memory, tensor, GpuBuffers::kInPlace).result());
    }
    c10::Event end(stream_->device_type());
    end.record(*stream_);
    awaitEvent(end, [] { return false; });
  });
}

}  // namespace papilio::pg
