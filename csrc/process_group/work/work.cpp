#include "process_group/work/work.hpp"

#include <ATen/core/ivalue_inl.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include "process_group/interpreter.hpp"

namespace papilio::pg {

namespace {

// How long wait() gives the engine beyond the collective's own timeout before it steps in.
constexpr auto kMargin = WorkLedger::kMargin;
constexpr std::chrono::seconds kCancelLimit{5};

c10d::WorkResult resultOf(const fault::RoundError& error) {
  if (!error) return c10d::WorkResult::SUCCESS;
  return error.kind == fault::ErrorKind::deadline_exceeded ? c10d::WorkResult::TIMEOUT
                                                           : c10d::WorkResult::COMM_ERROR;
}

std::vector<c10::Device> devicesOf(const std::shared_ptr<DeviceOp>& device) {
  if (!device) return {};
  return {device->device()};
}

}  // namespace

WorkPapilio::WorkPapilio(ErrorContext context, c10d::OpType type, const char* title,
                         std::uint64_t number, std::vector<at::Tensor> outputs,
                         std::vector<at::Tensor> inputs, std::shared_ptr<WorkLedger> ledger,
                         std::chrono::milliseconds timeout, bool timed,
                         std::shared_ptr<DeviceOp> device, Staged copies)
    : Work(static_cast<int>(context.rank.value), type, title,
           title != nullptr ? std::optional(inputs) : std::nullopt),
      context_(std::move(context)),
      outputs_(std::move(outputs)),
      inputs_(std::move(inputs)),
      copies_(std::move(copies)),
      ledger_(std::move(ledger)),
      entry_(ledger_->open(timeout)),
      timed_(timed),
      number_(number),
      started_(WorkLedger::Clock::now()),
      device_(std::move(device)) {}

WorkPapilio::~WorkPapilio() {
  if (!completed_) ledger_->close(nullptr);  // never submitted
}

void WorkPapilio::onIssued(std::shared_ptr<engine::Group> group, Seq seq, bool awaits) {
  std::unique_lock lock(mutex_);
  group_ = std::move(group);
  seq_ = seq;
  if (awaits) stopWaiting(lock);
}

Duration WorkPapilio::timeLeft() const {
  return std::max<Duration>(entry_.timeout - (WorkLedger::Clock::now() - started_), 1ms);
}

std::vector<at::Tensor> WorkPapilio::hosts() const {
  return (device_ ? device_->staged() : copies_).hostsOf(outputs_);
}

std::uint64_t WorkPapilio::getSequencenumber() const {
  if (number_ != 0) return number_;
  std::lock_guard lock(mutex_);
  return seq_.value & ~engine::kMessageNumbers;
}

engine::DoneFn WorkPapilio::completer(std::shared_ptr<CallbackThreads> callbacks) {
  using Self = c10::intrusive_ptr<WorkPapilio>;
  // The last reference must not be dropped on the progress thread: releasing a tensor may need the
  // interpreter lock. So the reference moves on to the callback threads.
  auto self = std::make_shared<Self>(Self::unsafe_reclaim_from_nonowning(this));
  auto end = [self, callbacks](const engine::Completion& completion) {
    WorkPapilio& work = **self;
    if (!work.complete(completion, *self)) return;  // `work` may be gone
    callbacks->post([work = std::move(*self)] {
      if (work->device_) work->device_->adopt();
      work->publish();
    });
  };
  if (copies_.empty() && !device_) return end;
  // torch copies, so not on the progress thread; nobody hears of the end before.
  return [self, end, callbacks](const engine::Completion& completion) {
    (*self)->ended_.store(true);
    callbacks->post([self, end, completion] {
      if (const auto& device = (*self)->device_) {
        device->finish(!completion.error);
      } else if (!completion.error) {
        (*self)->copies_.copyOut();
      }
      end(completion);
    });
  };
}

// Would nobody notice whether it is published a moment later? A callback thread costs every small
// collective a change of threads, which is most of its time.
bool WorkPapilio::untold() const { return !future_taken_ && !ledger_->hasHook(); }

// As soon as somebody knows of the end, the profiler may be gone, and with it what this writes to.
// Under the lock, as torch's Work::finish(): nobody passes by while another thread is at it.
void WorkPapilio::endRecording() {
  std::lock_guard lock(mutex_);
  if (!recordFunctionEndCallback_) return;
  recordFunctionEndCallback_();
  recordFunctionEndCallback_ = nullptr;
}

bool WorkPapilio::complete(const engine::Completion& completion,
                           c10::intrusive_ptr<WorkPapilio>& self) {
  ledger_->onEnded(entry_, completion.error);
  // Under the lock to the end: a thread in wait() may drop the last reference as soon as it can.
  std::lock_guard lock(mutex_);
  finished_ = WorkLedger::Clock::now();
  completion_ = completion;
  seq_ = completion.seq;
  completed_ = true;
  ended_.store(true);
  const bool left = waiting_ > 0 && untold();
  if (left) unpublished_ = std::move(self);
  cv_.notify_all();
  return !left;
}

void WorkPapilio::makeFutures() {
  future_ =
      c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), devicesOf(device_));
  result_future_ = c10::make_intrusive<c10::ivalue::Future>(c10::IntType::get());
}

// Most calls are only waited for, and futures would be a good part of what a small one costs.
void WorkPapilio::takeFutures() {
  std::unique_lock lock(mutex_);
  future_taken_ = true;
  if (future_) return;
  makeFutures();
  if (!settled_) return;
  lock.unlock();
  completeFutures();
}

void WorkPapilio::completeFutures() {
  const auto& error = completion_->error;
  result_future_->markCompleted(c10::IValue(static_cast<std::int64_t>(resultOf(error))));
  if (error) return future_->setError(makeException(context_, seq_, error));
  if (!device_) return future_->markCompleted(c10::IValue(outputs_));
  // The future's consumers follow the current stream, which must not be one of the program's.
  device_->publish([this] { future_->markCompleted(c10::IValue(outputs_)); });
}

c10::intrusive_ptr<c10::ivalue::Future> WorkPapilio::getFuture() {
  takeFutures();
  return future_;
}

c10::intrusive_ptr<c10::ivalue::Future> WorkPapilio::getFutureResult() {
  takeFutures();
  return result_future_;
}

void WorkPapilio::publish() {
  endRecording();
  inputs_.clear();
  copies_ = {};
  std::unique_lock lock(mutex_);
  settled_ = true;
  const bool has_futures = future_ != nullptr;
  lock.unlock();
  if (has_futures) completeFutures();
  if (!completion_->error) ledger_->onCompleted(key_, finished_ - started_);
  ledger_->close(ledger_->hasHook()
                     ? std::make_shared<c10d::WorkInfo>(retrieveOpType(), getSequencenumber(),
                                                        started_, finished_, finished_ - started_)
                     : nullptr);
}

bool WorkPapilio::isCompleted() {
  std::unique_lock lock(mutex_);
  if (!completed_) return false;
  lock.unlock();
  endRecording();
  return true;
}

bool WorkPapilio::isSuccess() const {
  std::lock_guard lock(mutex_);
  return completed_ && !completion_->error;
}

std::exception_ptr WorkPapilio::exception() const {
  std::unique_lock lock(mutex_);
  if (!completed_ || !completion_->error) return nullptr;
  const auto error = completion_->error;
  lock.unlock();
  return makeException(context_, seq_, error);
}

void WorkPapilio::cancelAndWait(const std::string& why) {
  if (device_) device_->cancel();
  std::shared_ptr<engine::Group> group;
  Seq seq;
  {
    std::lock_guard lock(mutex_);
    group = group_;
    seq = seq_;
  }
  if (group) group->cancel(seq, fault::ErrorKind::deadline_exceeded, why);
  std::unique_lock lock(mutex_);
  cv_.wait_for(lock, kCancelLimit, [&] { return completed_; });
}

Duration& timeWaitedByThread() {
  thread_local Duration total{};
  return total;
}

bool WorkPapilio::wait(std::chrono::milliseconds timeout) {
  auto began = std::chrono::steady_clock::now();
  const auto error = waitOnHost(timeout);
  if (device_) began = std::max(began, deviceCaughtUp().load());
  timeWaitedByThread() += std::chrono::steady_clock::now() - began;
  endRecording();
  unregister();
  if (!error) return true;
  if (device_) device_->abandon();
  std::rethrow_exception(makeException(context_, seq_, error));
}

void WorkPapilio::blockCurrentStream() {
  if (!device_) return Work::blockCurrentStream();
  const InterpreterRelease unlocked;
  wait();
}

fault::RoundError WorkPapilio::waitOnHost(std::chrono::milliseconds timeout) {
  const bool own = timeout == kNoTimeout;
  const auto limit = own ? entry_.timeout + kMargin : timeout;
  const auto end = WorkLedger::Clock::now() + limit;
  CallbackThreads::mayBlock();
  std::unique_lock lock(mutex_);
  ++waiting_;
  if (const auto group = group_; group && !device_ && !completed_) {
    lock.unlock();
    group->drive([this] { return ended_.load(); }, limit);
    lock.lock();
  }
  if (!cv_.wait_until(lock, end, [&] { return completed_; })) {
    lock.unlock();
    cancelAndWait("Timed out after " + std::to_string(limit.count()) +
                  " ms, before timing out no data arrived from these ranks");
    lock.lock();
  }
  fault::RoundError error;
  if (completed_) {
    error = completion_->error;
  } else {
    error.kind = fault::ErrorKind::deadline_exceeded;
    error.text = group_ || !device_ ? "the progress thread of this process does not answer"
                                    : "Timed out: the device has not finished the work that "
                                      "precedes this collective in its stream";
  }
  stopWaiting(lock);
  return error;
}

void WorkPapilio::stopWaiting(std::unique_lock<std::mutex>& lock) {
  --waiting_;
  const auto mine = std::move(unpublished_);
  lock.unlock();
  if (!mine) return;
  const InterpreterRelease unlocked;  // observers may be waiting for each other
  mine->publish();
}

int WorkPapilio::sourceRank() const {
  std::lock_guard lock(mutex_);
  TORCH_CHECK(completion_ && completion_->peer, kNoSource);
  return static_cast<int>(completion_->peer->value);
}

// With NCCL, the stream's later work sees the result.
void WorkPapilio::synchronize() { device_ ? blockCurrentStream() : unregister(); }

void WorkPapilio::unregister() {
  if (c10d::allow_inflight_collective_as_graph_input()) {
    c10d::unregister_work(c10::intrusive_ptr<WorkPapilio>::unsafe_reclaim_from_nonowning(this));
  }
}

void WorkPapilio::abort() {
  if (device_) device_->cancel();
  std::shared_ptr<engine::Group> group;
  {
    std::lock_guard lock(mutex_);
    group = group_;
  }
  if (group) group->cancel(seq_, fault::ErrorKind::aborted, "the work was aborted");
}

float WorkPapilio::getDuration() const {
  std::lock_guard lock(mutex_);
  TORCH_CHECK(timed_, kNotTimed);
  TORCH_CHECK(completed_, "papilio: the collective has not completed");
  return static_cast<float>(toSeconds(completion_->report.elapsed) * 1000.0);
}

std::optional<fault::Report> WorkPapilio::report() const {
  std::lock_guard lock(mutex_);
  if (!completion_) return std::nullopt;
  return completion_->report;
}

}  // namespace papilio::pg
