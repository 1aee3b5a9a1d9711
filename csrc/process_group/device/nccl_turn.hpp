// Two communicators can block each other if the ranks launch them in different orders. A group
// therefore stages its tensor unless it has this process's only turn. Any thread may release it.
#pragma once

#include <atomic>
#include <memory>

namespace papilio::pg {

class NcclTurn {
 public:
  // Returns whether this object has the turn now.
  bool take() {
    static std::atomic<bool> taken{false};
    if (!held_ && !taken.exchange(true)) held_.reset(&taken);
    return held_ != nullptr;
  }

 private:
  struct Release {
    void operator()(std::atomic<bool>* taken) const { *taken = false; }
  };
  std::unique_ptr<std::atomic<bool>, Release> held_;
};

}  // namespace papilio::pg
