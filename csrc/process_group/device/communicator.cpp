#include "process_group/device/communicator.hpp"

#include <c10/core/StreamGuard.h>
#include <pthread.h>

#include <algorithm>
#include <atomic>
#include <cmath>
#include <condition_variable>
#include <deque>
#include <mutex>
#include <thread>

#include "process_group/device/host_self_test.hpp"
#include "process_group/device/streams.hpp"
#include "process_group/torch_compat.hpp"
#include "slices/waiting.hpp"

namespace papilio::pg {

std::uint32_t microsecondsPerMib(Duration time, std::uint64_t bytes) {
  const double each = toSeconds(time) * 1e6 * (1 << 20) / static_cast<double>(bytes);
  return static_cast<std::uint32_t>(std::min(std::ceil(each), 1e9));
}

class Communicator::State {
 public:
  using Clock = slices::Clock;
  using Tensors = std::vector<at::Tensor>;

  explicit State(Config config) : config_(std::move(config)) {}

  c10::Device device() const { return config_.device; }
  std::future<void> ended() { return ended_.get_future(); }

  // The start is the first call, and has no tensors.
  std::shared_future<void> post(HostCollective collective, Tensors tensors, OnEnd on_end = {}) {
    const std::lock_guard lock(mutex_);
    std::promise<void> promise;
    auto future = promise.get_future().share();
    if (error_) {
      promise.set_exception(error_);
      return future;
    }
    waiters_.push_back({std::move(promise), std::move(on_end)});
    if (!tensors.empty()) queued_.push_back({collective, std::move(tensors)});
    has_work_.notify_one();
    return future;
  }

  void fail(const std::exception_ptr& error) {
    std::unique_lock lock(mutex_);
    if (error_) return;
    error_ = error;
    closed_ = true;
    std::deque<Waiter> waiters = std::exchange(waiters_, {});
    lock.unlock();
    has_work_.notify_one();
    needs_watching_.notify_one();
    for (Waiter& waiter : waiters) {
      waiter.promise.set_exception(error);
      if (waiter.on_end) waiter.on_end();
    }
  }

  bool isClosed() const { return closed_; }
  std::uint32_t testTime() const { return test_time_; }

  std::string error() {
    const std::lock_guard lock(mutex_);
    try {
      std::rethrow_exception(error_);
    } catch (const std::exception& error) {
      return error.what();
    }
  }

  bool sumInStream(const at::Tensor& values, bool averages) {
    const std::lock_guard calling(calling_);
    if (closed_) return false;
    try {
      Tensors tensors{at::for_blob(values.data_ptr(), values.sizes())
                          .options(values.options())
                          .target_device(values.device())
                          .make_tensor()};  // the Work must not keep the script's memory
      c10d::AllreduceOptions options;
      options.reduceOp = averages ? c10d::ReduceOp::AVG : c10d::ReduceOp::SUM;
      options.asyncOp = false;
      last_sum_ = backend_->allreduce(tensors, options);
      // Without its watchdog, NCCL's wait() would block the caller.
      if (last_sum_) is_nccl_ ? last_sum_->synchronize() : void(last_sum_->wait());
      return true;
    } catch (const std::exception&) {
      fail(std::current_exception());
      return false;
    }
  }

  bool isIntact(Duration limit) {
    for (Duration waited{}; !closed_ && waited < limit; waited += kPeerCheckPeriod) {
      if (const std::unique_lock idle(calling_, kPeerCheckPeriod); idle) return !closed_;
    }
    return false;
  }

  void supervise(std::optional<Phase> phase) {
    setWait(phase.transform([](Phase one) { return Wait{Clock::now(), one}; }));
  }

  // The whole life of the second thread, which owns the first.
  void watch() {
    pthread_setname_np(pthread_self(), "papilio-abort");
    std::thread worker([this] { work(); });
    try {
      // Short pauses at first notice a lost rank quickly, and longer ones cost a long call little.
      for (Duration pause = kPeerCheckPeriod; const auto wait = nextLongWait(pause);) {
        const Duration waited = Clock::now() - wait->since;
        const Duration left = config_.supervise(waited, wait->phase);
        pause = std::clamp(std::min(2 * waited, left), kPeerCheckPeriod, kLongestPause);
      }
    } catch (const std::exception&) {
      fail(std::current_exception());
    }
    retireLastSum();
    abortOnce();  // releases a worker that is blocked in the backend
    worker.join();
    abortOnce();  // the worker may have been creating the backend
    const std::lock_guard idle(calling_);
    finalize();
    last_sum_.reset();
    backend_.reset();
    if (stuck_) new std::deque<Call>(launched_);  // the device may still write to their tensors
    launched_.clear();
    queued_.clear();
    ended_.set_value();
  }

 private:
  static constexpr Duration kLongestCall = 500ms;  // a call that takes longer waits for a peer
  static constexpr Duration kLongestPause = 250ms;

  struct Call {
    HostCollective collective;
    Tensors tensors;
    c10::intrusive_ptr<c10d::Work> work{};
  };
  struct Waiter {
    std::promise<void> promise;
    OnEnd on_end;
  };
  // For the first unfinished call.
  struct Wait {
    Clock::time_point since;
    Phase phase;
  };

  // Returns nothing once the communicator is closed.
  std::optional<Wait> nextLongWait(Duration pause) {
    std::unique_lock lock(mutex_);
    do {
      watcher_sleeps_ = true;
      needs_watching_.wait(lock, [&] { return closed_ || wait_; });
      watcher_sleeps_ = false;
      if (needs_watching_.wait_for(lock, std::exchange(pause, kPeerCheckPeriod),
                                   [&] { return closed_.load(); })) {
        return std::nullopt;
      }
    } while (!wait_ || Clock::now() - wait_->since < kPeerCheckPeriod);
    return wait_;
  }

  void setWait(const std::optional<Wait>& wait) {
    const std::lock_guard lock(mutex_);
    wait_ = wait;
    if (watcher_sleeps_) needs_watching_.notify_one();
  }

  void work() {
    pthread_setname_np(pthread_self(), "papilio-nccl");
    try {
      adoptDevice(config_.device);
      const c10::StreamGuard guard(inboundStream(config_.device));
      connect();
      completeFirst();
      while (!closed_) serve();
    } catch (const std::exception&) {
      fail(std::current_exception());
    }
  }

  void connect() {
    auto made = config_.make();
    is_nccl_ = made->getBackendName().starts_with("nccl");
    {
      const std::lock_guard lock(creating_);
      backend_ = std::move(made);
    }
    Phase launching = Phase::first_launch;
    const auto run = [&](HostCollective collective, Tensors tensors) {
      setWait(Wait{Clock::now(), std::exchange(launching, Phase::test_launch)});
      launch({collective, std::move(tensors)});
      const auto began = Clock::now();
      setWait(Wait{began, Phase::test_call});
      while (!retireFirst()) std::this_thread::sleep_for(slices::pauseAfter(Clock::now() - began));
      setWait(std::nullopt);
    };
    const HostSelfTest test{config_.device, backend_->getRank(), backend_->getSize(),
                            config_.numel,  config_.slices,      run};
    if (!test.givesRightSums()) throw SelfTestFailed("its self-test gave a wrong sum", true);
    if (config_.timed) test_time_ = microsecondsPerMib(test.time(), HostSelfTest::kTimedBytes);
  }

  // Launches a queued call, completes the first launched one, or waits for either.
  void serve() {
    std::unique_lock lock(mutex_);
    const auto has_news = [&] { return closed_ || !queued_.empty(); };
    if (launched_.empty()) has_work_.wait(lock, has_news);
    if (closed_) return;
    std::optional<Call> next;
    if (!queued_.empty()) {
      next = std::move(queued_.front());
      queued_.pop_front();
    }
    lock.unlock();
    if (launched_.empty()) setWait(Wait{Clock::now(), Phase::call});
    if (next) launch(std::move(*next));
    if (retireFirst()) {
      setWait(launched_.empty() ? std::nullopt : std::optional(Wait{Clock::now(), Phase::call}));
      return completeFirst();
    }
    lock.lock();
    has_work_.wait_for(lock, slices::pauseAfter(Clock::now() - wait_->since), has_news);
  }

  void completeFirst() {
    std::unique_lock lock(mutex_);
    if (closed_) return;
    Waiter waiter = std::move(waiters_.front());
    waiters_.pop_front();
    lock.unlock();
    waiter.promise.set_value();
    if (waiter.on_end) waiter.on_end();
  }

  // NCCL frees a communicator in its abort, and forbids any other call from then on. That includes
  // Work::wait(), which aborts the communicator itself when it finds an error.
  std::unique_lock<std::timed_mutex> whileOpen() {
    std::unique_lock lock(calling_);
    TORCH_CHECK(!closed_, "the communicator was closed");
    return lock;
  }

  void launch(Call given) {
    const auto open = whileOpen();
    auto& [collective, tensors, work] = launched_.emplace_back(std::move(given));
    if (collective == HostCollective::all_reduce) {
      work = backend_->allreduce(tensors);
    } else if (collective == HostCollective::reduce_scatter) {
      work = compat::reduceScatterSingle(*backend_, tensors[0], tensors[1]);
    } else {
      work = compat::allGatherSingle(*backend_, tensors[0], tensors[1]);
    }
  }

  // Returns whether the first launched call has ended, and then releases its tensors.
  bool retireFirst() {
    const auto open = whileOpen();
    if (!launched_.front().work->isCompleted()) return false;
    launched_.front().work->wait();  // throws its error, or orders the current stream after it
    launched_.pop_front();
    return true;
  }

  // Only wait() removes a finished sum from torch's queue, in which an abort would make it an
  // error.
  void retireLastSum() try {
    std::unique_lock lock(mutex_);
    if (wait_) return;
    lock.unlock();
    const std::unique_lock idle(calling_, std::try_to_lock);
    if (!idle || !last_sum_) return;
    adoptDevice(config_.device);
    if (last_sum_->isCompleted()) last_sum_->wait();
  } catch (const std::exception& error) {
    TORCH_WARN("papilio: host_backend has failed after its last sum: ", error.what());
  }

  void abortOnce() {
    const std::lock_guard lock(creating_);
    if (!backend_ || std::exchange(aborted_, true)) return;
    // Only the abort can end a call that is blocked, so it does not wait for such a call.
    const std::unique_lock idle(calling_, kLongestCall);
    try {
      adoptDevice(config_.device);
      backend_->abort();
    } catch (const std::exception& error) {
      stuck_ = true;
      TORCH_WARN("papilio: host_backend could not be shut down: ", error.what());
    }
  }

  // torch warns of an aborted backend that is not shut down, and at more length if that finds an
  // unfinished sum.
  void finalize() {
    std::unique_lock lock(mutex_);
    if (!backend_ || stuck_ || !launched_.empty() || wait_) return;
    lock.unlock();
    try {
      backend_->shutdown();
    } catch (const std::exception& error) {
      TORCH_WARN("papilio: host_backend could not be shut down: ", error.what());
    }
  }

  const Config config_;
  std::promise<void> ended_;

  std::mutex mutex_;  // guards these
  std::condition_variable has_work_;
  std::condition_variable needs_watching_;
  std::deque<Waiter> waiters_;
  std::deque<Call> queued_;
  std::optional<Wait> wait_;
  bool watcher_sleeps_ = false;
  std::exception_ptr error_;
  std::atomic<bool> closed_{false};

  std::atomic<std::uint32_t> test_time_{0};
  bool is_nccl_ = false;

  std::timed_mutex calling_;  // held during each call of the backend
  std::mutex creating_;       // orders the creation of the backend and its abort
  c10::intrusive_ptr<c10d::Backend> backend_;
  std::deque<Call> launched_;  // an unfinished call writes to its tensors until the abort
  c10::intrusive_ptr<c10d::Work> last_sum_;  // of sumInStream()
  bool aborted_ = false;
  bool stuck_ = false;  // the abort failed
};

Communicator::Communicator(Config config)
    : state_(std::make_shared<State>(std::move(config))),
      started_(state_->post({}, {})),
      ended_(state_->ended()) {
  std::thread([state = state_] { state->watch(); }).detach();
}

void Communicator::close() {
  state_->fail(std::make_exception_ptr(std::runtime_error("the communicator was closed")));
}

c10::Device Communicator::device() const { return state_->device(); }

bool Communicator::isClosed() const { return state_->isClosed(); }
bool Communicator::isIntact(Duration limit) const { return state_->isIntact(limit); }
std::string Communicator::error() const { return state_->error(); }
std::uint32_t Communicator::testTime() const { return state_->testTime(); }
void Communicator::supervise(std::optional<Phase> phase) { state_->supervise(phase); }

bool Communicator::sumInStream(const at::Tensor& values, bool averages) {
  return state_->sumInStream(values, averages);
}

std::shared_future<void> Communicator::sum(at::Tensor values) {
  return state_->post(HostCollective::all_reduce, {std::move(values)});
}

std::shared_future<void> Communicator::reduceScatter(at::Tensor slice, at::Tensor values,
                                                     OnEnd on_end) {
  return state_->post(HostCollective::reduce_scatter, {std::move(slice), std::move(values)},
                      std::move(on_end));
}

std::shared_future<void> Communicator::allGather(at::Tensor whole, at::Tensor slice, OnEnd on_end) {
  return state_->post(HostCollective::all_gather, {std::move(whole), std::move(slice)},
                      std::move(on_end));
}

}  // namespace papilio::pg
