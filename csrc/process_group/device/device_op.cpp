#include "process_group/device/device_op.hpp"

#include <c10/core/InferenceMode.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <thread>

#include "process_group/device/streams.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

std::atomic<std::chrono::steady_clock::time_point>& deviceCaughtUp() {
  static std::atomic<std::chrono::steady_clock::time_point> moment;
  return moment;
}

DeviceOp::DeviceOp(Staged staged, std::shared_ptr<Watchdog> watchdog, Duration limit)
    : device_(*staged.device()),
      staged_(std::move(staged)),
      watchdog_(std::move(watchdog)),
      limit_(limit),
      issued_(device().type()) {
  issued_->record(c10::impl::VirtualGuardImpl(device().type()).getStream(device()));
}

bool DeviceOp::hasOpenPredecessors() const {
  return !std::ranges::all_of(predecessors_, &Ending::hasFinished);
}

void DeviceOp::precede(const c10::Stream& stream) {
  if (const auto issued = std::exchange(issued_, std::nullopt)) issued->block(stream);
}

void DeviceOp::adopt() const {
  watchdog_->guard(device_, "the completion of a collective", limit_,
                   [this] { adoptDevice(device_); });
}

bool DeviceOp::awaitInputs(const std::function<bool()>& give_up) {
  constexpr Duration kGiveUpPeriod = 20ms;
  bool ready = true;
  watchdog_->guard(device(), "the program's work before a collective", limit_, [&] {
    adoptDevice(device());
    const auto issued = std::exchange(issued_, std::nullopt);  // its destructor is a CUDA call too
    if (!issued || issued->query()) return;
    ready = awaitEvent(*issued, give_up);
    deviceCaughtUp() = std::chrono::steady_clock::now();
  });
  for (const auto& call : predecessors_) {
    while (ready && call->finished.wait_for(kGiveUpPeriod) != std::future_status::ready) {
      ready = !give_up();
    }
  }
  return ready;
}

void DeviceOp::guard(const char* what, const std::function<void()>& work) const {
  watchdog_->guard(device(), what, limit_, work);
}

void DeviceOp::enqueue(const char* what, const std::function<void()>& work) const {
  guard(what, [&] {
    const c10::StreamGuard inbound(inboundStream(device()));
    work();
  });
}

void DeviceOp::awaitEnqueued(const char* what) const {
  guard(what, [&] {
    c10::Event end(device().type());
    end.record(inboundStream(device()));
    for (const auto began = slices::Clock::now(); !end.query();) {
      std::this_thread::sleep_for(slices::pauseAfter(slices::Clock::now() - began));
    }
  });
}

void DeviceOp::run(const char* what, const std::function<void()>& work) const {
  enqueue(what, [&] {
    work();
    inboundStream(device()).synchronize();
  });
}

void DeviceOp::write(const std::function<void()>& copy) {
  const std::lock_guard lock(writing_);
  if (abandoned_) return;
  watchdog_->guard(device(), "the copy of a collective's result", limit_, [&] {
    adoptDevice(device());
    const c10::StreamGuard guard(outboundStream(device()));
    copy();
    guard.current_stream().synchronize();
  });
}

void DeviceOp::copyIn() {
  if (staged_.empty()) return;
  run("the copy of a collective's input", [&] {
    staged_.onHost();
    staged_.copyIn();
  });
  staged_out_ = true;
}

void DeviceOp::finish(bool succeeded) {
  if (succeeded && result_) {
    write([&] {
      const at::Tensor result = result_();
      const c10::InferenceMode as_made(staged_.onDevice().is_inference());
      staged_.onDevice().detach().copy_(result, /*non_blocking=*/true);
    });
  } else if (succeeded && staged_out_) {
    write([&] { staged_.copyOut(); });
  }
  result_ = nullptr;
  staged_ = {};
  if (!succeeded) {
    const std::lock_guard lock(writing_);
    ending_->has_unseen_error = !abandoned_;
  }
  finishing_.set_value();
}

// The future also runs its callbacks, which may wait for anything, so there is no time limit.
void DeviceOp::publish(const std::function<void()>& complete) {
  watchdog_->guard(device_, "the completion of a collective", Duration::max(), [&] {
    const c10::StreamGuard guard(outboundStream(device_));
    complete();
  });
}

void DeviceOp::abandon() {
  const std::lock_guard lock(writing_);
  abandoned_ = true;
  ending_->has_unseen_error = false;
}

}  // namespace papilio::pg
