#include "process_group/work/abort_hooks.hpp"

#include <thread>
#include <utility>

namespace papilio::pg {

void AbortHooks::add(int64_t id, compat::AbortHook hook) {
  auto owned = std::make_shared<compat::AbortHook>(std::move(hook));
  std::lock_guard lock(hooks_mutex_);
  abort_hooks_[id].swap(owned);
}

void AbortHooks::remove(int64_t id) {
  std::shared_ptr<compat::AbortHook> owned;  // dropped without the lock
  std::lock_guard lock(hooks_mutex_);
  if (const auto found = abort_hooks_.find(id); found != abort_hooks_.end()) {
    owned.swap(found->second);
    abort_hooks_.erase(found);
  }
}

void AbortHooks::start() {
  std::lock_guard lock(hooks_mutex_);
  const bool running =
      done_.valid() && done_.wait_for(std::chrono::seconds(0)) != std::future_status::ready;
  if (running || abort_hooks_.empty()) return;
  std::promise<void> done;
  done_ = done.get_future();
  std::thread([hooks = abort_hooks_, done = std::move(done)]() mutable {
    for (const auto& [id, hook] : std::exchange(hooks, {})) {
      try {
        (*hook)();
      } catch (const std::exception& error) {
        TORCH_WARN("papilio: an abort hook failed: ", error.what());
      }
    }
    done.set_value();
  }).detach();
}

bool AbortHooks::wait(std::chrono::seconds limit) {
  std::unique_lock lock(hooks_mutex_);
  const auto done = done_;
  lock.unlock();
  return !done.valid() || done.wait_for(limit) == std::future_status::ready;
}

}  // namespace papilio::pg
