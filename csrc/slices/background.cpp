#include "slices/background.hpp"

#include <pthread.h>
#include <unistd.h>

#include <atomic>
#include <cfenv>
#include <condition_variable>
#include <mutex>
#include <thread>

namespace papilio::slices {

namespace {

struct Background {
  std::mutex mutex;
  std::condition_variable ended;
  int threads = 0;
  std::atomic<pid_t> owner{0};  // a forked child has none of the threads
};

Background& background() {
  static auto* state = new Background;
  return *state;
}

}  // namespace

void runInBackground(const char* name, std::move_only_function<void()> work) {
  Background& state = background();
  const std::lock_guard lock(state.mutex);
  if (state.owner.exchange(getpid()) != getpid()) state.threads = 0;
  std::thread([&state, name, work = std::move(work)]() mutable {
    pthread_setname_np(pthread_self(), name);
    std::fesetenv(FE_DFL_ENV);  // the program may flush subnormals, which a GPU does not
    work();
    work = nullptr;
    const std::lock_guard ending(state.mutex);
    --state.threads;
    state.ended.notify_all();
  }).detach();
  ++state.threads;
}

void finishBackground(Duration limit) {
  Background& state = background();
  if (state.owner != getpid()) return;
  std::unique_lock lock(state.mutex);
  state.ended.wait_for(lock, limit, [&] { return state.threads == 0; });
}

}  // namespace papilio::slices
