// The device thread, which submits calls to the engine in the order in which they were issued, each
// when its inputs are ready. A backend has one for collectives and one for messages. A collective
// on CPU tensors takes this way too while others are before it, because the engine numbers them.
#pragma once

#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

namespace papilio::pg {

struct GpuCall;

class DeviceQueue {
 public:
  using Submit = std::function<void()>;

  DeviceQueue();

  // After stop(), it calls `submit` at once.
  void add(Submit submit, std::shared_ptr<GpuCall> call = nullptr);
  // The calls right behind the one that is being submitted, up to the first entry without one.
  std::vector<std::shared_ptr<GpuCall>> following(std::size_t most) const;
  // Nothing is waiting to be submitted.
  bool idle() const;
  // Waits until it is idle, and returns false if that takes longer than `limit`.
  bool drain(std::chrono::milliseconds limit);
  // Ends the thread. Call it before the destructor, and after the end of the calls' groups.
  void stop();

 private:
  struct Entry {
    Submit submit;
    std::shared_ptr<GpuCall> call;
  };

  void main();

  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Entry> waiting_;  // the first stays until it has been submitted
  bool stopping_ = false;
  std::thread thread_;  // last: it uses the rest
};

}  // namespace papilio::pg
