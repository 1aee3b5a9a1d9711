#include "process_group/device/device_queue.hpp"

#include <c10/util/Exception.h>
#include <pthread.h>

#include <algorithm>
#include <utility>

#include "process_group/device/capture_mode.hpp"

namespace papilio::pg {

namespace {

using Clock = std::chrono::steady_clock;

// How often events are asked for: at first often, then less.
constexpr std::chrono::microseconds kShortestPause{10};
constexpr std::chrono::microseconds kLongestPause{200};

}  // namespace

DeviceQueue::DeviceQueue(c10::DeviceType type) : type_(type), thread_([this] { main(); }) {}

std::shared_ptr<DeviceOp> DeviceQueue::begin(Staged staged, std::vector<at::Tensor> keep,
                                             DeviceOp::Prepare prepare) {
  {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] {
      return flying_.empty() || pinned_ + staged.bytes() <= kPinnedBudget || stopping_;
    });
    TORCH_CHECK_WITH(DistBackendError, !stopping_, "papilio: the group was shut down");
  }
  const auto lease = leaseStream(*staged.device());
  auto op =
      std::make_shared<DeviceOp>(std::move(staged), std::move(keep), lease, std::move(prepare));
  std::lock_guard lock(mutex_);
  flying_.push_back(op);
  pinned_ += op->bytes();
  return op;
}

void DeviceQueue::add(std::shared_ptr<DeviceOp> op, Submit submit) {
  {
    std::lock_guard lock(mutex_);
    if (!stopping_) {
      waiting_.push_back({op, std::move(submit)});
      added_.notify_one();
      return;
    }
  }
  submit();  // its group has ended: it fails, and opens the gate
}

bool DeviceQueue::idle() const {
  std::lock_guard lock(mutex_);
  return waiting_.empty();
}

bool DeviceQueue::drain(std::chrono::milliseconds limit) {
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, limit, [&] { return waiting_.empty() && flying_.empty(); });
}

bool DeviceQueue::forced() const { return stopping_ && Clock::now() >= stop_at_; }

bool DeviceQueue::submitReady(std::unique_lock<std::mutex>& lock) {
  if (waiting_.empty()) return false;
  auto& first = waiting_.front();  // a deque's elements stay where they are
  lock.unlock();
  const bool ready = !first.op || first.op->ready();
  lock.lock();
  if (!ready && !forced()) return false;
  lock.unlock();
  std::exchange(first.submit, nullptr)();  // releasing what it holds may need the interpreter lock
  lock.lock();
  waiting_.pop_front();
  changed_.notify_all();
  return true;
}

bool DeviceQueue::dropDone(std::unique_lock<std::mutex>& lock) {
  std::vector<std::shared_ptr<DeviceOp>> done;
  const auto first_done = std::stable_partition(flying_.begin(), flying_.end(),
                                                [](const auto& op) { return !op->done(); });
  done.assign(first_done, flying_.end());
  if (done.empty()) return false;
  flying_.erase(first_done, flying_.end());
  for (const auto& op : done) {
    pinned_ -= op->bytes();
    returnStream(op->lease());
  }
  changed_.notify_all();
  lock.unlock();
  done.clear();  // the last reference to a tensor may need the interpreter lock
  lock.lock();
  return true;
}

void DeviceQueue::main() {
  pthread_setname_np(pthread_self(), "papilio-device");
  const RelaxedCapture relaxed(type_);
  auto pause = kShortestPause;
  std::unique_lock lock(mutex_);
  while (true) {
    if (waiting_.empty() && flying_.empty()) {
      if (stopping_) return;
      added_.wait(lock);
      continue;
    }
    const bool moved = submitReady(lock) | dropDone(lock);
    if (moved) {
      pause = kShortestPause;
      continue;
    }
    if (forced() && waiting_.empty()) {
      // What the device still uses must not be given back.
      new std::vector<std::shared_ptr<DeviceOp>>(std::move(flying_));
      return;
    }
    added_.wait_for(lock, pause);
    pause = std::min(pause * 2, kLongestPause);
  }
}

void DeviceQueue::stop(std::chrono::milliseconds limit) {
  {
    std::lock_guard lock(mutex_);
    stopping_ = true;
    stop_at_ = Clock::now() + limit;
    added_.notify_all();
    changed_.notify_all();
  }
  if (thread_.joinable()) thread_.join();
}

}  // namespace papilio::pg
