#include "process_group/device/communicator.hpp"

#include <c10/core/StreamGuard.h>
#include <c10/core/thread_pool.h>
#include <pthread.h>

#include <atomic>
#include <mutex>
#include <thread>

#include "process_group/device/streams.hpp"
#include "process_group/torch_compat.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

struct Communicator::State {
  static constexpr std::int64_t kLargestSelfTest = 8 << 20;  // elements; DDP's buckets have fewer
  static constexpr Duration kLongestCall = 500ms;  // a call that takes longer waits for a peer

  using Tensors = std::vector<at::Tensor>;
  using Collective = c10::intrusive_ptr<c10d::Work> (*)(c10d::Backend&, Tensors&);
  static auto allReduce(c10d::Backend& backend, Tensors& tensors) {
    return backend.allreduce(tensors);
  }
  static auto reduceScatter(c10d::Backend& backend, Tensors& tensors) {
    return compat::reduceScatterSingle(backend, tensors[0], tensors[1]);
  }
  static auto allGather(c10d::Backend& backend, Tensors& tensors) {
    return compat::allGatherSingle(backend, tensors[0], tensors[1]);
  }

  explicit State(c10::Device place) : device(place) {}

  std::shared_future<void> post(std::function<void()> job, OnEnd on_end = {}) {
    const auto task = std::make_shared<std::packaged_task<void()>>([this, job = std::move(job)] {
      adoptDevice(device);
      const c10::StreamGuard guard(inboundStream(device));
      job();
    });
    auto future = task->get_future().share();
    worker->run([task, on_end = std::move(on_end)] {
      (*task)();
      if (on_end) on_end();
    });
    return future;
  }

  std::shared_future<void> post(Collective collective, Tensors tensors, OnEnd on_end = {}) {
    return post(
        [this, collective, tensors = std::move(tensors)] { await(*launch(collective, tensors)); },
        std::move(on_end));
  }

  void connect(const Make& make, const SelfTest& test) {
    auto made = make();
    {
      std::lock_guard lock(mutex);
      backend = std::move(made);
    }
    // NCCL connects each algorithm at its first use, which may take longer than a sum is allowed.
    for (auto numel = std::min(test.numel, kLargestSelfTest); numel >= 1024; numel /= 8) {
      selfTest(numel / backend->getSize(), test);
    }
  }

  // Broken peer-to-peer access between GPUs hangs, or gives wrong values without an error.
  void selfTest(std::int64_t each, const SelfTest& test) {
    const int size = backend->getSize();
    const at::Tensor pattern = at::arange(each * size, at::TensorOptions(device).dtype(at::kInt))
                                   .remainder_(251)
                                   .to(at::kFloat);
    const at::Tensor values = pattern + backend->getRank();
    const auto requireSum = [&, expected = pattern.mul(size).add_(size * (size - 1) / 2)] {
      if (!values.equal(expected)) throw SelfTestFailed("its self-test gave a wrong sum");
    };
    runWatched(test, &allReduce, {values});
    requireSum();
    if (!test.slices) return;
    const at::Tensor own = values.narrow(0, backend->getRank() * each, each);
    const at::Tensor sum = at::empty_like(own);
    runWatched(test, &reduceScatter, {sum, pattern.add_(backend->getRank())});
    values.zero_();
    own.copy_(sum);
    runWatched(test, &allGather, {values.view(at::kByte), own.view(at::kByte)});
    requireSum();
  }

  // A kernel that hangs can block the CUDA calls of this thread and of the program, so another
  // thread has to abort it. The launch has no time limit, because it may have to connect.
  void runWatched(const SelfTest& test, Collective collective, const Tensors& tensors) {
    std::atomic deadline{slices::Clock::time_point::max()};
    std::promise<void> finished;
    auto watcher = std::async(std::launch::async, [&, end = finished.get_future()] {
      try {
        while (end.wait_for(kPeerCheckPeriod) != std::future_status::ready && !closed) {
          if (slices::Clock::now() > deadline.load()) {
            throw SelfTestFailed(c10::str("a sum of its self-test did not end within ",
                                          toSeconds(test.limit), " s"));
          }
          test.require_peers();
        }
      } catch (const std::exception&) {
        abortOnce();
        throw;
      }
    });
    std::exception_ptr error;
    try {
      const auto work = launch(collective, tensors);
      deadline = slices::Clock::now() + test.limit;
      await(*work);
    } catch (const std::exception&) {
      error = std::current_exception();
    }
    finished.set_value();
    watcher.get();
    if (error) std::rethrow_exception(error);
  }

  // NCCL frees a communicator in its abort, and forbids any other call from then on. That includes
  // Work::wait(), which aborts the communicator itself when it finds an error.
  template <class Call>
  auto whileOpen(Call call) {
    const std::lock_guard lock(calling);
    TORCH_CHECK(!closed, "the communicator was closed");
    return call();
  }

  c10::intrusive_ptr<c10d::Work> launch(Collective collective, const Tensors& tensors) {
    return whileOpen([&] {
      in_use = tensors;
      return collective(*backend, in_use);
    });
  }

  void await(c10d::Work& work) {
    const auto began = slices::Clock::now();
    while (!whileOpen([&] { return work.isCompleted(); })) {
      std::this_thread::sleep_for(slices::pauseAfter(slices::Clock::now() - began));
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

Communicator::Communicator(Make make, c10::Device device, const SelfTest& test)
    : state_(std::make_unique<State>(device)), ended_(state_->ended.get_future()) {
  state_->worker.emplace(1, -1, [] { pthread_setname_np(pthread_self(), "papilio-nccl"); });
  started_ = state_->post(
      [state = state_.get(), make = std::move(make), test] { state->connect(make, test); });
}

Communicator::~Communicator() {
  state_->closed = true;
  std::thread([state = std::move(state_)] { state->end(); }).detach();
}

c10::Device Communicator::device() const { return state_->device; }

std::shared_future<void> Communicator::sum(at::Tensor values) {
  return state_->post(&State::allReduce, {std::move(values)});
}

std::shared_future<void> Communicator::reduceScatter(at::Tensor slice, at::Tensor values,
                                                     OnEnd on_end) {
  return state_->post(&State::reduceScatter, {std::move(slice), std::move(values)},
                      std::move(on_end));
}

std::shared_future<void> Communicator::allGather(at::Tensor whole, at::Tensor slice, OnEnd on_end) {
  return state_->post(&State::allGather, {std::move(whole), std::move(slice)}, std::move(on_end));
}

}  // namespace papilio::pg
