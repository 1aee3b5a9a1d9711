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

#include "process_group/torch_compat.hpp"

namespace papilio::pg {

// The registered hooks of one backend. Thread-safe.
class AbortHooks {
 public:
  void add(std::int64_t id, compat::AbortHook hook);
  void remove(std::int64_t id);
  // Runs them, unless they are running already. It does not block.
  void start();
  // Returns false if they still run after `limit`.
  bool wait(std::chrono::seconds limit);

 private:
  // By pointer: to copy or drop one may take the interpreter lock, which the mutex must not wait
  // for.
  using Hooks = std::map<std::int64_t, std::shared_ptr<compat::AbortHook>>;

  std::mutex hooks_mutex_;
  Hooks abort_hooks_;
  std::shared_future<void> done_;
};

}  // namespace papilio::pg
