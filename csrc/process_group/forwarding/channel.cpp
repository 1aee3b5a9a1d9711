#include "process_group/forwarding/channel.hpp"

#include <c10/core/DeviceGuard.h>
#include <c10/util/ScopeExit.h>

#include "process_group/device/streams.hpp"
#include "process_group/torch_compat.hpp"

namespace papilio::pg {

WorkPtr Channel::run(bool is_async, const Launch& launch) {
  const std::lock_guard running(running_);
  const std::uint64_t number = ++begun_;
  auto leaves_nothing = c10::make_scope_exit([&] { --begun_; });
  auto nccl = backend();
  if (!nccl) {
    const c10::DeviceGuard guard(device_);
    nccl = make_(request_);
    const std::lock_guard lock(mutex_);
    backend_ = nccl;
  }
  WorkPtr work = launch(*nccl);
  const c10::impl::VirtualGuardImpl devices(device_.type());
  const c10::Stream stream = devices.getStream(device_);
  if (compat::isCapturing(devices, stream)) return work;
  auto call = std::make_shared<LastCall>(number, is_async ? work : nullptr, device_.type());
  if (!call->work) call->end.record(stream);
  leaves_nothing.release();
  const std::lock_guard lock(mutex_);
  last_.swap(call);
  return work;
}

std::shared_ptr<Channel::LastCall> Channel::last() const {
  const std::lock_guard lock(mutex_);
  return last_;
}

c10::intrusive_ptr<c10d::Backend> Channel::backend() const {
  const std::lock_guard lock(mutex_);
  return backend_;
}

void Channel::precedeCurrentStream() {
  const auto call = last();
  if (!call) return;
  if (call->work) return call->work->synchronize();
  call->end.block(c10::impl::VirtualGuardImpl(device_.type()).getStream(device_));
}

void Channel::poll() {
  const auto call = last();
  if (!call) return;
  adoptDevice(device_);
  if (!(call->work ? call->work->isCompleted() && !call->work->exception() : call->end.query()))
    return;
  ended_ = call->number;
  const std::lock_guard lock(mutex_);
  if (last_ == call) last_.reset();  // a Work holds its outputs
}

}  // namespace papilio::pg
