// One collective on tensors of a device, as the device sees it. Its stream runs:
//
//   caller's stream --event--> copies to the host --ready-->   when it is issued
//   [gate] --> copies back --done-->                           when it is over, or somebody waits
//
// Whoever waits before it is over gets the second part at once, behind a gate: a kernel of torch's
// that spins until the host opens it. Nothing has to be enqueued for that stream later, so a thread
// of the program that waits for the device inside of CUDA holds nothing up. Who does not wait costs
// no gate. A stream of its own lets a collective that ends early pass one issued before it.
#pragma once

#include <ATen/ATen.h>
#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "process_group/device/staged.hpp"
#include "process_group/device/stream_lease.hpp"

namespace c10d::cuda {
class StreamBlock;
}

namespace papilio::pg {

// A gate can hold up any work that is enqueued after it, because streams share hardware queues.
// The paths that enqueue work while a collective runs therefore disable gates in the whole process.
void disableGates();

class DeviceOp {
 public:
  using Prepare = std::function<void()>;

  // Enqueues the first part behind the caller's current stream. `prepare`, if given, replaces the
  // copies to the host. It and `keep` live as long as this.
  DeviceOp(Staged staged, std::vector<at::Tensor> keep, StreamLease lease, Prepare prepare);
  ~DeviceOp();
  DeviceOp(const DeviceOp&) = delete;
  DeviceOp& operator=(const DeviceOp&) = delete;

  const StreamLease& lease() const { return lease_; }
  const c10::Stream& stream() const { return lease_.stream; }
  std::uint64_t bytes() const { return staged_.bytes(); }
  // If false, the caller must wait for the end of the collective before follow().
  bool mayGate() const { return may_gate_; }

  // The device has finished the first part. For the device thread, as are the next two, of which
  // one follows a `prepare`.
  bool ready() const { return ready_.query(); }
  // Copies `sum`, or the input if that is undefined, to host memory. Throws if `give_up` ends the
  // wait for the copy.
  void stage(const at::Tensor& sum, const std::function<bool()>& give_up);
  // The output will be copied from this device tensor.
  void deliver(const at::Tensor& result);

  // The outputs are in the memory of the device; nothing uses tensors or host memory any more.
  bool done() const { return second_part_ && done_.query(); }
  // What the current stream of the calling thread gets from now on begins after that. If the
  // collective has not ended and there can be no gate, the outputs are never written.
  void follow();
  // The engine's thread: it ended well, host memory holds the result. Never waits.
  void onEnded();
  // Afterwards and however it ended: other threads.
  void finish(bool good);

 private:
  void enqueueSecondPart();

  const Staged staged_;
  const std::vector<at::Tensor> keep_;
  const StreamLease lease_;
  const Prepare prepare_;
  const bool may_gate_;
  c10::Event ready_;
  c10::Event done_;
  std::mutex mutex_;  // held while work is enqueued; not by onEnded()
  at::Tensor result_;
  std::unique_ptr<c10d::cuda::StreamBlock> gate_;
  std::atomic<c10d::cuda::StreamBlock*> closed_{nullptr};  // gate_, for onEnded()
  std::atomic<bool> ended_{false};                         // host memory does not change any more
  std::atomic<bool> writes_;                               // the second part copies the outputs
  std::once_flag failed_;
  std::atomic<bool> second_part_{false};
};

}  // namespace papilio::pg
