// Turns a checked collective into a Work and submits it to the engine in program order. It owns the
// works under way and the queue of collectives on devices.
#pragma once

#include <array>

#include "process_group/collectives/absences.hpp"
#include "process_group/collectives/coalescing.hpp"
#include "process_group/collectives/fault_policy.hpp"
#include "process_group/collectives/first_results.hpp"
#include "process_group/device/device_op.hpp"
#include "process_group/device/device_queue.hpp"
#include "process_group/device/open_calls.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

using Tensors = std::vector<at::Tensor>;

// What the caller says of the call, whatever it does.
struct Call {
  std::chrono::milliseconds timeout;
  bool awaited = false;  // it calls wait() right away
  Call(std::chrono::milliseconds limit) : timeout(limit) {}
  template <class Options>
  Call(const Options& options) : timeout(options.timeout), awaited(!options.asyncOp) {}
};
// A sum that was tried before anything was made for it.
struct Tried {
  std::shared_ptr<const ActiveGroup> active;  // outlives its turn
  engine::Attempt sum;
};
struct Issue {
  const char* op;
  c10d::OpType type;
  Call call;
  Tensors outputs;
  Tensors inputs;                       // also what a profiler shows
  Staged staged;                        // what the request points into, when it is neither
  std::shared_ptr<GpuCall> gpu_call{};  // of an all-reduce that begins with a vote
  Tried* tried = nullptr;               // if that holds the turn
  bool exact = false;  // it fails on an evicted rank too, instead of being answered alone
  Absences::Watch absence{};
};

class Submitter {
 public:
  Submitter(const GroupMembership& members, FaultPolicy& policy)
      : members_(members),
        policy_(policy),
        absences_(std::make_shared<Absences>(members.spec().name, members.spec().settings)) {}

  // Called when the inputs are in host memory: here, or later on another thread.
  using MakeStrict = std::function<engine::StrictRequest(Ring ring)>;
  WorkPtr submit(Issue issue, MakeStrict make);
  WorkPtr submit(Issue issue, engine::AllreduceRequest request);
  // In a group whose members all get the same: `agreed`; of parts that differ in size, and where
  // nobody else is there, `make`.
  using MakeAgreed = std::function<engine::AllreduceRequest(Ring ring)>;
  WorkPtr submit(Issue issue, const RoundShape& shape, MakeAgreed agreed, MakeStrict make);
  WorkPtr submit(Issue issue, engine::MessageRequest request);
  // Returns a Work that has already ended, with `error` if that is set.
  WorkPtr ended(const char* op, Millis timeout, const fault::RoundError& error);

  // What a call of this thread that lacks a rank would get.
  Absences::Watch watchAbsences(const RoundShape& shape, const char* op);

  // Throws if a restarted rank would silently keep its own values in a call of the job's start.
  void requireRecalled(const Issue& issue, const RoundShape& shape);

  // A collective goes to NCCL instead. This waits until it can follow the earlier ones.
  void beforeForwarding(const char* op, const RoundShape& shape, const Tensors& outputs,
                        const Tensors& inputs);
  const std::shared_ptr<OpenCalls>& openCalls() const { return open_calls_; }

  bool deviceIdle() const;  // no collective waits for a device
  // Until everything that was issued has reached the engine.
  void settleDevice();
  // Lets the watchdog probe the device, and returns the time that the device gets for a call.
  Duration watch(c10::Device device) const;
  void shutdown();  // after that of the membership

  const std::shared_ptr<WorkLedger>& ledger() const { return ledger_; }
  // What the first collectives gave; papilio/_membership/discovery/start.py.
  FirstResults& firstResults() { return *first_results_; }
  // Call it before the first collective.
  void shareFirstResults(const Submitter& other) { first_results_ = other.first_results_; }
  Coalescing& coalescing() { return coalescing_; }
  void enableTiming() { timing_ = true; }
  bool timing() const { return timing_; }
  ErrorContext contextFor(const char* op, Ring ring) const;

 private:
  // `make`: gives the request, when its data is in host memory. `fits`: was it written for a group
  // of this size? (reconfigure() changes it.)
  template <class Make, class Fits>
  WorkPtr submitAny(Issue issue, bool message, Make make, Fits fits);
  std::shared_ptr<DeviceQueue> deviceQueue(bool messages) const;  // may be null
  std::shared_ptr<DeviceQueue> openDeviceQueue(bool messages);
  void settle(DeviceQueue& queue) const;

  const GroupMembership& members_;
  FaultPolicy& policy_;
  const std::shared_ptr<Absences> absences_;
  const std::shared_ptr<WorkLedger> ledger_ = std::make_shared<WorkLedger>();
  std::shared_ptr<FirstResults> first_results_ = std::make_shared<FirstResults>();
  Coalescing coalescing_;
  std::atomic<bool> timing_{false};
  const std::shared_ptr<OpenCalls> open_calls_ = std::make_shared<OpenCalls>();
  std::mutex issuing_;  // the averager and the device queue get the calls in one order
  mutable std::mutex queue_mutex_;
  // For collectives and for messages. A vote waits for peers, which may first need a message.
  std::array<std::shared_ptr<DeviceQueue>, 2> device_queues_;
};

}  // namespace papilio::pg
