// Abort hooks, one after the other, on a thread of their own: who waits for a hung collective does
// not wait for them for long.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <chrono>
#include <cstdint>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <thread>

#include "process_group/torch_compat.hpp"

namespace papilio::pg {

class AbortHooksRun {
 public:
  using Hooks = std::map<std::int64_t, std::shared_ptr<compat::AbortHook>>;

  explicit AbortHooksRun(Hooks hooks);
  // Leaves behind a hook that does not end.
  ~AbortHooksRun();
  // True when all have ended.
  bool wait(std::chrono::seconds limit);

 private:
  std::future<void> done_;
  std::thread thread_;
};

// The registered hooks of one backend. Thread-safe.
class AbortHooks {
 public:
  void add(std::int64_t id, compat::AbortHook hook);
  void remove(std::int64_t id);
  AbortHooksRun run();

 private:
  std::mutex hooks_mutex_;
  // By pointer: to copy or drop one may take the interpreter lock, which the mutex must not wait
  // for.
  AbortHooksRun::Hooks abort_hooks_;
};

}  // namespace papilio::pg
