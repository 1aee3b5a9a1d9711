#include "process_group/device/device_queue.hpp"

#include <pthread.h>

#include <utility>

namespace papilio::pg {

DeviceQueue::DeviceQueue() : thread_([this] { main(); }) {}

void DeviceQueue::add(Submit submit) {
  std::unique_lock lock(mutex_);
  if (!stopping_) {
    waiting_.push_back(std::move(submit));
    return changed_.notify_all();
  }
  lock.unlock();
  submit();  // its group has ended, so it fails
}

bool DeviceQueue::idle() const {
  const std::lock_guard lock(mutex_);
  return waiting_.empty();
}

bool DeviceQueue::drain(std::chrono::milliseconds limit) {
  std::unique_lock lock(mutex_);
  return changed_.wait_for(lock, limit, [&] { return waiting_.empty(); });
}

void DeviceQueue::main() {
  pthread_setname_np(pthread_self(), "papilio-device");
  std::unique_lock lock(mutex_);
  while (true) {
    changed_.wait(lock, [&] { return stopping_ || !waiting_.empty(); });
    if (waiting_.empty()) return;
    Submit submit = std::move(waiting_.front());
    lock.unlock();
    submit();
    submit = nullptr;  // what it holds may need the interpreter lock
    lock.lock();
    waiting_.pop_front();
    changed_.notify_all();
  }
}

void DeviceQueue::stop() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    changed_.notify_all();
  }
  if (thread_.joinable()) thread_.join();
}

}  // namespace papilio::pg
