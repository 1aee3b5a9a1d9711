#include "process_group/work/abort_hooks_run.hpp"

#include <utility>

namespace papilio::pg {

namespace {

void runAll(const AbortHooksRun::Hooks& hooks) {
  for (const auto& [id, hook] : hooks) {
    try {
      (*hook)();
    } catch (const std::exception& error) {
      TORCH_WARN("papilio: an abort hook failed: ", error.what());
    }
  }
}

}  // namespace

AbortHooksRun::AbortHooksRun(Hooks hooks) {
  if (hooks.empty()) return;
  std::packaged_task<void()> task([hooks = std::move(hooks)] { runAll(hooks); });
  done_ = task.get_future();
  thread_ = std::thread(std::move(task));
}

AbortHooksRun::~AbortHooksRun() {
  if (thread_.joinable()) thread_.detach();
}

bool AbortHooksRun::wait(std::chrono::seconds limit) {
  if (!done_.valid()) return true;
  if (done_.wait_for(limit) != std::future_status::ready) return false;
  if (thread_.joinable()) thread_.join();
  return true;
}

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

AbortHooksRun AbortHooks::run() {
  std::lock_guard lock(hooks_mutex_);
  return AbortHooksRun(abort_hooks_);
}

}  // namespace papilio::pg
