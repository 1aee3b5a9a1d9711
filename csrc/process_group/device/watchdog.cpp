#include "process_group/device/watchdog.hpp"

#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/ScopeExit.h>
#include <c10/util/StringUtil.h>
#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdio>
#include <cstdlib>
#include <future>
#include <list>
#include <mutex>
#include <thread>
#include <unordered_map>

#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/streams.hpp"

namespace papilio::pg {

namespace {

constexpr Duration kWatchPeriod = 100ms;
constexpr Duration kExitGrace = 500ms;

std::atomic<Duration> least_limit{};

// The thread that waits for the device may hold the interpreter lock for ever.
Duration ownNcclTimeout() {
  if (!gpuHooks().nccl_timeout) return {};
  std::packaged_task<double()> ask(gpuHooks().nccl_timeout);
  auto seconds = ask.get_future();
  std::thread(std::move(ask)).detach();
  return seconds.wait_for(2s) == std::future_status::ready ? fromSeconds(seconds.get())
                                                           : Duration{};
}

}  // namespace

void exitBecause(const std::string& why) {
  static std::atomic<bool> exiting{false};
  if (!exiting.exchange(true)) {
    const char* rank = std::getenv("RANK");
    std::fprintf(stderr, "papilio: rank %s exits, because %s\n", rank != nullptr ? rank : "?",
                 why.c_str());
    if (gpuHooks().before_exit) std::thread(gpuHooks().before_exit).detach();
  }
  std::this_thread::sleep_for(kExitGrace);
  _exit(1);  // the handlers of exit() would call CUDA
}

void exitForDevice(c10::Device device, const std::string& why) {
  exitBecause(c10::str("its GPU ", device, " ", why,
                       ". The other ranks continue; restart this one, as `papilio run --restarts "
                       "K` does. If it happens again, check the program's kernels and memory use, "
                       "and `dmesg` for Xid errors"));
}

void allowStreamsToWait(Duration limit) {
  for (Duration before = least_limit; before < limit;) {
    if (least_limit.compare_exchange_weak(before, limit)) return;
  }
}

// A CUDA call can block behind a kernel that never ends, so the thread that keeps time makes none.
struct Watchdog::State : std::enable_shared_from_this<State> {
  struct Wait {
    c10::Device device;
    const char* what;
    Duration limit;
    Duration spent{};
  };

  // The mutex is held.
  void spawn(const char* name, std::function<void()> body) {
    ++threads;
    std::thread([self = shared_from_this(), name, body = std::move(body)] {
      pthread_setname_np(pthread_self(), name);
      body();
      const std::lock_guard lock(self->mutex);
      --self->threads;
      self->changed.notify_all();
    }).detach();
  }

  bool pause() {
    std::unique_lock lock(mutex);
    return !changed.wait_for(lock, kWatchPeriod, [this] { return stopping; });
  }

  // It counts periods, so the time in which the whole process was stopped does not count.
  void keepTime() {
    const auto overdue = [](const Wait& wait) { return wait.spent > wait.limit; };
    while (pause()) {
      std::unique_lock lock(mutex);
      for (Wait& wait : waits) wait.spent += kWatchPeriod;
      if (std::ranges::none_of(waits, overdue)) continue;
      lock.unlock();
      const Duration longer = std::max(ownNcclTimeout(), least_limit.load());
      lock.lock();
      for (Wait& wait : waits) {
        wait.limit = std::max(wait.limit, longer);
        if (!overdue(wait)) continue;
        exitForDevice(wait.device,
                      c10::str("has not finished ", wait.what, " within ", toSeconds(wait.limit),
                               " s (the limit is Options.gpu_timeout, or 3/4 of the group's "
                               "timeout if that is less)"));
      }
    }
  }

  void guard(const Wait& terms, const std::function<void()>& work) {
    std::unique_lock lock(mutex);
    if (!std::exchange(keeps_time, true)) spawn("papilio-watch", [this] { keepTime(); });
    const auto wait = waits.insert(waits.end(), terms);
    lock.unlock();
    const auto ended = c10::make_scope_exit([&] {
      lock.lock();
      waits.erase(wait);
    });
    try {
      work();
    } catch (const std::exception& error) {
      const std::string text = error.what();
      exitForDevice(terms.device, c10::str("has failed in ", terms.what, " (",
                                           text.substr(0, text.find('\n')), ")"));
    }
  }

  void probe(c10::Device device) {
    const c10::impl::VirtualGuardImpl devices(device.type());
    while (pause()) {
      std::unique_lock lock(mutex);
      const Duration limit = limits.at(device);
      lock.unlock();
      guard({device, "the program's work", limit}, [&] {
        adoptDevice(device);
        c10::Event reached(device.type());
        reached.record(devices.getDefaultStream(device));
        while (!reached.query() && pause()) continue;
      });
    }
  }

  mutable std::mutex mutex;
  std::condition_variable changed;
  std::list<Wait> waits;
  std::unordered_map<c10::Device, Duration> limits;
  std::optional<c10::Device> last;
  int threads = 0;
  bool keeps_time = false;
  bool stopping = false;
};

Watchdog::Watchdog() : state_(std::make_shared<State>()) {}

void Watchdog::watch(c10::Device device, Duration limit) {
  const std::lock_guard lock(state_->mutex);
  state_->last = device;
  if (!device.is_cuda()) return;
  const auto [known, is_new] = state_->limits.emplace(device, limit);
  known->second = std::max(known->second, limit);
  if (is_new)
    state_->spawn("papilio-probe", [state = state_.get(), device] { state->probe(device); });
}

std::optional<c10::Device> Watchdog::lastWatched() const {
  const std::lock_guard lock(state_->mutex);
  return state_->last;
}

void Watchdog::guard(c10::Device device, const char* what, Duration limit,
                     const std::function<void()>& work) {
  state_->guard({device, what, limit}, work);
}

bool Watchdog::isHalfwayToExit() const {
  const std::lock_guard lock(state_->mutex);
  return std::ranges::any_of(state_->waits,
                             [](const State::Wait& wait) { return wait.spent > wait.limit / 2; });
}

void Watchdog::stop() {
  std::unique_lock lock(state_->mutex);
  state_->stopping = true;
  state_->changed.notify_all();
  state_->changed.wait_for(lock, 3s, [this] { return state_->threads == 0; });
}

}  // namespace papilio::pg
