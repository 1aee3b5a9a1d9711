// The device's part of one collective (docs/adr/0013). Papilio's threads wait for the program's
// work, copy the inputs to the host, and copy the outputs back before the collective completes.
// They wait for each copy, so no stream ever waits for the host. A fault of the device ends the
// process.
#pragma once

#include <ATen/ATen.h>
#include <c10/core/Event.h>

#include <atomic>
#include <chrono>
#include <functional>
#include <future>
#include <memory>
#include <mutex>

#include "process_group/device/staged.hpp"
#include "process_group/device/watchdog.hpp"

namespace papilio::pg {

// When a collective of this process last stopped waiting for the program's work on a device. The
// time before that was not spent waiting for peers.
std::atomic<std::chrono::steady_clock::time_point>& deviceCaughtUp();

// What outlives a call.
struct Ending {
  bool hasFinished() const { return finished.wait_for(0s) == std::future_status::ready; }
  std::shared_future<void> finished;
  std::atomic<bool> has_unseen_error{false};  // no wait() has raised it
};

class DeviceOp {
 public:
  // The collective follows the work that is in the caller's current stream now.
  DeviceOp(Staged staged, std::shared_ptr<Watchdog> watchdog, Duration limit);

  c10::Device device() const { return device_; }
  Duration limit() const { return limit_; }  // the rank exits if its device is blocked for longer
  std::shared_ptr<const Watchdog> watchdog() const { return watchdog_; }
  Staged& staged() { return staged_; }

  // The earlier calls that use this one's memory; see OpenCalls.
  void setPredecessors(std::vector<std::shared_ptr<const Ending>> calls) {
    predecessors_ = std::move(calls);
  }
  bool hasOpenPredecessors() const;

  // Makes the device that of the calling thread, which must be one of Papilio's.
  void adopt() const;

  // The device thread calls these. Returns false if `give_up` has ended the wait.
  bool awaitInputs(const std::function<bool()>& give_up);
  bool hasInputs() const { return !hasOpenPredecessors() && (!issued_ || issued_->query()); }
  // In place of awaitInputs(), if no predecessor is open: the stream waits for the inputs.
  void precede(const c10::Stream& stream);
  void copyIn();
  // Runs `work`, which waits for the device. The process ends if it throws or takes too long.
  void guard(const char* what, const std::function<void()>& work) const;
  // The same, with Papilio's inbound stream as the current one.
  void enqueue(const char* what, const std::function<void()>& work) const;
  // Polls until that stream is idle.
  void awaitEnqueued(const char* what) const;
  // As enqueue(), and then waits for the stream.
  void run(const char* what, const std::function<void()>& work) const;
  // The output of an all-reduce comes from the device tensor that `result` returns, not from host
  // memory. finish() calls it, so that the device thread can continue.
  void deliver(std::function<at::Tensor()> result) { result_ = std::move(result); }
  // The host memory of an all-reduce holds the result, although copyIn() has not run.
  void markStaged() { staged_out_ = true; }

  // A callback thread calls it at the end. It writes the outputs, and releases the host memory.
  void finish(bool succeeded);
  std::shared_ptr<Ending> ending() const { return ending_; }
  // Runs `complete` with an idle stream as the current one.
  void publish(const std::function<void()>& complete);
  // The caller has stopped waiting, so the outputs must stay as they are.
  void abandon();
  // The caller wants the call to end now.
  void cancel() { is_cancelled_ = true; }
  bool isCancelled() const { return is_cancelled_; }

 private:
  void write(const std::function<void()>& copy);

  const c10::Device device_;
  Staged staged_;
  const std::shared_ptr<Watchdog> watchdog_;
  const Duration limit_;
  std::optional<c10::Event> issued_;
  std::vector<std::shared_ptr<const Ending>> predecessors_;
  std::atomic<bool> is_cancelled_{false};
  bool staged_out_ = false;  // the outputs come from host memory
  std::function<at::Tensor()> result_;
  std::promise<void> finishing_;
  const std::shared_ptr<Ending> ending_ = std::make_shared<Ending>(finishing_.get_future());
  std::mutex writing_;
  bool abandoned_ = false;  // guarded by writing_
};

}  // namespace papilio::pg
