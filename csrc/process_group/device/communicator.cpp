#include "process_group/device/communicator.hpp"

#include <c10/core/StreamGuard.h>
#include <c10/core/thread_pool.h>
#include <pthread.h>

#include <atomic>
#include <mutex>
#include <thread>

#include "process_group/device/streams.hpp"

namespace papilio::pg {

struct Communicator::State {
  static constexpr std::int64_t kLargestSelfTest = 8 << 20;  // elements; DDP's buckets have fewer
  static constexpr Duration kLongestCall = 500ms;  // a call that takes longer waits for a peer

  explicit State(c10::Device place) : device(place) {}

  std::shared_future<void> post(std::function<void()> job) {
    const auto task = std::make_shared<std::packaged_task<void()>>([this, job = std::move(job)] {
      adoptDevice(device);
      const c10::StreamGuard guard(inboundStream(device));
      job();
    });
    auto future = task->get_future().share();
    worker->run([task] { (*task)(); });
    return future;
  }

  void connect(const Make& make, std::int64_t numel, Duration limit) {
    auto made = make();
    {
      std::lock_guard lock(mutex);
      backend = std::move(made);
    }
    // NCCL connects each algorithm at its first use, which may take longer than a sum is allowed.
    for (numel = std::min(numel, kLargestSelfTest); numel >= 1024; numel /= 8)
      selfTest(numel, limit);
  }

  // Broken peer-to-peer access between GPUs hangs, or gives wrong values without an error.
  void selfTest(std::int64_t numel, Duration limit) {
    const int size = backend->getSize();
    const at::Tensor pattern = at::arange(numel, at::TensorOptions(device).dtype(at::kInt))
                                   .bitwise_and_(255)
                                   .to(at::kFloat);
    const at::Tensor values = pattern + backend->getRank();
    const auto work = launch(values);
    // A kernel that hangs can block the CUDA calls of this thread and of the program.
    std::promise<void> finished;
    auto hung = std::async(std::launch::async, [this, limit, end = finished.get_future()] {
      if (end.wait_for(limit) == std::future_status::ready) return false;
      abortOnce();
      return true;
    });
    std::exception_ptr error;
    try {
      await(*work);
    } catch (const std::exception&) {
      error = std::current_exception();
    }
    finished.set_value();
    if (hung.get()) {
      throw SelfTestFailed(
          c10::str("a sum of its self-test did not end within ", toSeconds(limit), " s"));
    }
    if (error) std::rethrow_exception(error);
    if (!values.equal(pattern.mul_(size).add_(size * (size - 1) / 2)))
      throw SelfTestFailed("its self-test gave a wrong sum");
  }

  // NCCL frees a communicator in its abort, and forbids any other call from then on. That includes
  // Work::wait(), which aborts the communicator itself when it finds an error.
  template <class Call>
  auto whileOpen(Call call) {
    const std::lock_guard lock(calling);
    TORCH_CHECK(!closed, "the communicator was closed");
    return call();
  }

  c10::intrusive_ptr<c10d::Work> launch(const at::Tensor& values) {
    return whileOpen([&] {
      in_use = {values};
      return backend->allreduce(in_use);
    });
  }

  void await(c10d::Work& work) {
    while (!whileOpen([&] { return work.isCompleted(); })) {
      std::this_thread::sleep_for(std::chrono::microseconds(20));
    }
    whileOpen([&] { work.wait(); });  // throws its error, or orders the current stream after it
    in_use.clear();
  }

  void abortOnce() {
    closed = true;
    std::lock_guard lock(mutex);
    if (!backend || std::exchange(aborted, true)) return;
    // Only the abort can end a call that is blocked, so it does not wait for such a call.
    const std::unique_lock idle(calling, kLongestCall);
    try {
      adoptDevice(device);
      backend->abort();
    } catch (const std::exception& error) {
      stuck = true;
      TORCH_WARN("papilio: host_backend could not be shut down: ", error.what());
    }
  }

  // torch warns of an aborted backend that is not shut down, and at more length if that finds an
  // unfinished sum.
  void finalize() {
    if (!backend || stuck || !in_use.empty()) return;
    try {
      backend->shutdown();
    } catch (const std::exception& error) {
      TORCH_WARN("papilio: host_backend could not be shut down: ", error.what());
    }
  }

  void end() {
    abortOnce();  // releases a worker that is blocked in the backend
    worker.reset();
    abortOnce();  // the worker may have been creating the backend
    finalize();
    backend.reset();
    if (stuck) new std::vector<at::Tensor>(in_use);  // the device may still write to it
    in_use.clear();
    ended.set_value();
  }

  const c10::Device device;
  std::atomic<bool> closed{false};
  std::timed_mutex calling;  // held during each call of the worker
  std::mutex mutex;          // orders the creation of the backend and its abort
  c10::intrusive_ptr<c10d::Backend> backend;
  bool aborted = false;
  bool stuck = false;              // the abort failed
  std::vector<at::Tensor> in_use;  // an unfinished sum writes here until the abort
  std::promise<void> ended;
  std::optional<c10::ThreadPool> worker;
};

Communicator::Communicator(Make make, c10::Device device, std::int64_t numel, Duration limit)
    : state_(std::make_unique<State>(device)), ended_(state_->ended.get_future()) {
  state_->worker.emplace(1, -1, [] { pthread_setname_np(pthread_self(), "papilio-nccl"); });
  started_ = state_->post([state = state_.get(), make = std::move(make), numel, limit] {
    state->connect(make, numel, limit);
  });
}

Communicator::~Communicator() {
  state_->closed = true;
  std::thread([state = std::move(state_)] { state->end(); }).detach();
}

c10::Device Communicator::device() const { return state_->device; }

std::shared_future<void> Communicator::sum(at::Tensor values) {
  return state_->post(
      [state = state_.get(), values = std::move(values)] { state->await(*state->launch(values)); });
}

}  // namespace papilio::pg
