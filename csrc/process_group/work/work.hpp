// One collective as torch sees it. Completed by who drives the engine, which touches no future,
// tensor or Python object. That is for the thread that sits in wait(), if nobody else wants to be
// told, and for a callback thread otherwise.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include <atomic>
#include <chrono>
#include <memory>
#include <optional>
#include <vector>

#include "engine/engine.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/torch_compat.hpp"
#include "process_group/work/callback_threads.hpp"
#include "process_group/work/errors.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

// How long the calling thread has been blocked in WorkPapilio::wait(), in total.
Duration& timeWaitedByThread();

class WorkPapilio final : public compat::Work {
 public:
  // `inputs`, and `outputs`, which result() returns: the engine uses their memory until the end.
  // `title`: of the event that a profiler shows, with the inputs' shapes; null: none.
  // Opens an entry in the ledger; `timeout` without the extensions that are kept there. `number`:
  // c10d's sequence number, 0 for a message, which has the engine's. `device`: where the tensors
  // are, null for the CPU; there `copies` is what stands in the place of some of them.
  WorkPapilio(ErrorContext context, c10d::OpType type, const char* title, std::uint64_t number,
              std::vector<at::Tensor> outputs, std::vector<at::Tensor> inputs,
              std::shared_ptr<WorkLedger> ledger, std::chrono::milliseconds timeout, bool timed,
              std::shared_ptr<DeviceOp> device, Staged copies = {});
  ~WorkPapilio() override;

  // Called by the thread that submits: right before, and right after. What ends in between
  // it publishes itself, if it `awaits` the work.
  void onIssuing(bool awaits) {
    if (awaits) ++waiting_;
  }
  void onIssued(std::shared_ptr<engine::Group> group, Seq seq, bool awaits);
  // With the extensions of the timeout that are in force.
  std::chrono::milliseconds timeout() const { return entry_.timeout; }
  // What is left of it since the call was issued.
  Duration timeLeft() const;
  // What the engine writes in the place of the outputs.
  std::vector<at::Tensor> hosts() const;
  // For Group::submit(): hands a completion to this work. Holds a reference until it ran.
  engine::DoneFn completer(std::shared_ptr<CallbackThreads> callbacks);

  bool isCompleted() override;
  bool isSuccess() const override;
  std::exception_ptr exception() const override;
  std::vector<at::Tensor> result() override { return outputs_; }
  // kNoTimeout: the collective's own timeout. After an explicit timeout the collective is ended
  // with DeadlineExceeded and that is thrown.
  // It blocks the caller on a device too (docs/adr/0013).
  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  void blockCurrentStream() override;
  // Group rank that a received message came from.
  int sourceRank() const override;
  void synchronize() override;
  void abort() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override;
  float getDuration() const override;
  // One for all parts of a coalesced call; the number in reports and errors is the round's.
  std::uint64_t getSequencenumber() const override;
  std::chrono::milliseconds getTimeout() const override { return entry_.timeout; }
  std::uint64_t getCompletionKey() const override { return key_; }

  // Report of the finished collective; nullopt while it runs.
  std::optional<fault::Report> report() const;
  fault::Mode mode() const { return context_.mode; }  // of its group

 private:
  // Who drives the engine. False: a thread in wait() publishes, and has taken `self` over.
  bool complete(const engine::Completion& completion, c10::intrusive_ptr<WorkPapilio>& self);
  void stopWaiting(std::unique_lock<std::mutex>& lock);
  void publish();  // that thread, or a callback thread
  void makeFutures();
  void takeFutures();
  void completeFutures();
  fault::RoundError waitOnHost(std::chrono::milliseconds timeout);
  bool untold() const;
  void unregister();
  void endRecording();  // of a profiler
  void cancelAndWait(const std::string& why);

  const ErrorContext context_;
  const std::vector<at::Tensor> outputs_;
  std::vector<at::Tensor> inputs_;
  Staged copies_;
  const std::shared_ptr<WorkLedger> ledger_;
  const WorkLedger::Entry entry_;
  const bool timed_;
  const std::uint64_t number_;
  const std::uint64_t key_ = WorkLedger::newKey();
  const WorkLedger::Clock::time_point started_;
  const std::shared_ptr<DeviceOp> device_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;  // both are set once, under mutex_
  c10::intrusive_ptr<c10::ivalue::Future> result_future_;
  std::shared_ptr<engine::Group> group_;
  Seq seq_;
  bool future_taken_ = false;                     // guarded by mutex_, as are the next three
  bool settled_ = false;                          // who makes the futures now completes them
  std::uint32_t waiting_ = 0;                     // threads in wait()
  c10::intrusive_ptr<WorkPapilio> unpublished_;   // itself, from its completion to a waiting thread
  WorkLedger::Clock::time_point finished_;        // guarded by mutex_
  std::optional<engine::Completion> completion_;  // guarded by mutex_
  std::atomic<bool> ended_{false};                // completed_, for a thread that drives
};

}  // namespace papilio::pg
