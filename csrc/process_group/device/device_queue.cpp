#include "process_group/device/device_queue.hpp"

#include <pthread.h>

#include <utility>

namespace papilio::pg {

DeviceQueue::DeviceQueue() : thread_([this] { main(); }) {}

void DeviceQueue::add(Submit submit, std::shared_ptr<GpuCall> call) {
  std::unique_lock lock(mutex_);
  if (!stopping_) {
    waiting_.push_back({std::move(submit), std::move(call)});
    return changed_.notify_all();
  }
  lock.unlock();
  submit();  // its group has ended, so it fails
}

std::vector<std::shared_ptr<GpuCall>> DeviceQueue::following(std::size_t most) const {
  const std::lock_guard lock(mutex_);
  std::vector<std::shared_ptr<GpuCall>> calls;
  for (std::size_t index = 1; index <= most && index < waiting_.size() && waiting_[index].call;
       ++index) {
    calls.push_back(waiting_[index].call);
  }
  return calls;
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
    Entry entry = std::move(waiting_.front());
    lock.unlock();
    entry.submit();
    entry = {};  // what it holds may need the interpreter lock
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
