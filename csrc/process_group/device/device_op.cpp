#include "process_group/device/device_op.hpp"

#include <c10/core/InferenceMode.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/csrc/distributed/c10d/cuda/StreamBlock.hpp>

#include <chrono>
#include <thread>

namespace papilio::pg {

namespace {

// The gate has a limit of its own, after which the stream goes on with whatever is in host memory.
// Every collective ends before it and opens the gate, so it must not come first.
constexpr std::chrono::milliseconds kNever = std::chrono::hours(24 * 365);

c10::Stream currentStream(c10::Device device) {
  return c10::impl::VirtualGuardImpl(device.type()).getStream(device);
}

std::atomic<bool> gates_enabled{true};

}  // namespace

void disableGates() { gates_enabled = false; }

DeviceOp::DeviceOp(Staged staged, std::vector<at::Tensor> keep, StreamLease lease, Prepare prepare)
    : staged_(std::move(staged)),
      keep_(std::move(keep)),
      lease_(lease),
      prepare_(std::move(prepare)),
      may_gate_(lease.exclusive && gates_enabled),
      ready_(stream().device_type()),
      done_(stream().device_type()),
      writes_(!prepare_) {
  c10::Event issued(stream().device_type());
  issued.record(currentStream(stream().device()));
  issued.block(stream());
  const c10::StreamGuard guard(stream());
  prepare_ ? prepare_() : staged_.copyIn();
  ready_.record(stream());
}

DeviceOp::~DeviceOp() = default;

void DeviceOp::stage(const at::Tensor& sum, const std::function<bool()>& give_up) {
  {
    std::lock_guard lock(mutex_);
    TORCH_CHECK(!second_part_, "wait() timed out before the all-reduce had read its input");
    const c10::StreamGuard guard(stream());
    const c10::InferenceMode as_made(staged_.onHost().is_inference());
    staged_.onHost().copy_(sum.defined() ? sum : staged_.onDevice().detach(),
                           /*non_blocking=*/true);
    ready_.record(stream());
    writes_ = true;
  }
  while (!ready()) {
    TORCH_CHECK(!give_up(), "the group ended or timed out during the copy to host memory");
    std::this_thread::sleep_for(std::chrono::microseconds(20));
  }
}

void DeviceOp::deliver(const at::Tensor& result) {
  std::lock_guard lock(mutex_);
  result_ = result;
  writes_ = true;
}

void DeviceOp::enqueueSecondPart() {
  const c10::StreamGuard guard(stream());
  if (!ended_ && may_gate_) {
    gate_ = c10d::cuda::StreamBlockRegistry()->Create(c10::DeviceTypeName(stream().device_type()),
                                                      kNever);
    closed_ = gate_.get();
    if (ended_) gate_->abort();  // meanwhile, and onEnded() may have looked before
  }
  if ((gate_ || ended_) && writes_) {
    if (result_.defined()) {
      const c10::InferenceMode as_made(staged_.onDevice().is_inference());
      staged_.onDevice().detach().copy_(result_, /*non_blocking=*/true);
    } else {
      staged_.copyOut();
    }
  }
  done_.record(stream());
  second_part_ = true;
}

void DeviceOp::follow() {
  {
    std::lock_guard lock(mutex_);
    if (!second_part_) enqueueSecondPart();
  }
  done_.block(currentStream(stream().device()));
}

void DeviceOp::onEnded() {
  ended_ = true;
  if (auto* gate = closed_.load()) gate->abort();
}

void DeviceOp::finish(bool good) {
  if (!good) std::call_once(failed_, [this] { staged_.blank(); });
  if (!good && prepare_) writes_ = false;  // host memory may hold the unscaled sum of this host
  onEnded();
  std::lock_guard lock(mutex_);
  if (!second_part_) enqueueSecondPart();
}

}  // namespace papilio::pg
