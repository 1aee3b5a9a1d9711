#include "process_group/device/communicator.hpp"

#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/core/thread_pool.h>
#include <pthread.h>

#include <atomic>
#include <mutex>
#include <thread>

#include "process_group/device/capture_mode.hpp"
#include "process_group/device/stream_lease.hpp"

namespace papilio::pg {

struct Communicator::State {
  explicit State(c10::Device place) : device(place) {}

  std::shared_future<void> post(std::function<void()> job) {
    const auto task = std::make_shared<std::packaged_task<void()>>([this, job = std::move(job)] {
      c10::impl::VirtualGuardImpl(device.type()).setDevice(device);
      const RelaxedCapture relaxed(device.type());
      job();
    });
    auto future = task->get_future().share();
    worker->run([task] { (*task)(); });
    return future;
  }

  void connect(const Make& make, std::int64_t numel) {
    auto made = make();
    {
      std::lock_guard lock(mutex);
      backend = std::move(made);
    }
    lease = leaseStream(device);
    const c10::StreamGuard guard(lease->stream);
    // NCCL connects each algorithm at its first use, which may take longer than a sum is allowed.
    for (; numel >= 1024; numel /= 8) {
      allreduce(at::zeros({numel}, at::TensorOptions(device).dtype(at::kFloat)));
    }
  }

  void allreduce(const at::Tensor& values) {
    TORCH_CHECK(!closed, "the communicator was closed");
    in_use = {values};
    const auto work = backend->allreduce(in_use);
    while (!work->isCompleted()) {
      TORCH_CHECK(!closed, "the communicator was closed");
      std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
    work->wait();  // throws its error, or orders the current stream after it
    in_use.clear();
  }

  void abortOnce() {
    std::lock_guard lock(mutex);
    if (!backend || std::exchange(aborted, true)) return;
    try {
      c10::impl::VirtualGuardImpl(device.type()).setDevice(device);
      backend->abort();
    } catch (const std::exception& error) {
      stuck = true;
      TORCH_WARN("papilio: host_backend could not be shut down: ", error.what());
    }
  }

  void end() {
    abortOnce();  // releases a worker that is blocked in the backend
    worker.reset();
    abortOnce();  // the worker may have been creating the backend
    backend.reset();
    if (stuck) new std::vector<at::Tensor>(in_use);  // the device may still write to it
    in_use.clear();
    if (lease) returnStream(*lease);
    ended.set_value();
  }

  const c10::Device device;
  std::atomic<bool> closed{false};
  std::mutex mutex;  // orders the creation of the backend and its abort
  c10::intrusive_ptr<c10d::Backend> backend;
  bool aborted = false;
  bool stuck = false;              // the abort failed
  std::vector<at::Tensor> in_use;  // an unfinished sum writes here until the abort
  std::optional<StreamLease> lease;
  std::promise<void> ended;
  std::optional<c10::ThreadPool> worker;
};

Communicator::Communicator(Make make, c10::Device device, std::int64_t numel)
    : state_(std::make_unique<State>(device)), ended_(state_->ended.get_future()) {
  state_->worker.emplace(1, -1, [] { pthread_setname_np(pthread_self(), "papilio-nccl"); });
  started_ = state_->post(
      [state = state_.get(), make = std::move(make), numel] { state->connect(make, numel); });
}

Communicator::~Communicator() {
  state_->closed = true;
  std::thread([state = std::move(state_)] { state->end(); }).detach();
}

c10::Device Communicator::device() const { return state_->device; }

std::shared_future<void> Communicator::sum(at::Tensor values, c10::Stream stream) {
  return state_->post([state = state_.get(), values = std::move(values), stream] {
    const c10::StreamGuard guard(stream);
    state->allreduce(values);
  });
}

}  // namespace papilio::pg
