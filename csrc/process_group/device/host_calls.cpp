#include "process_group/device/host_calls.hpp"

namespace papilio::pg {

void HostCalls::sum(const at::Tensor& values) {
  const std::lock_guard lock(mutex_);
  add(communicator_->sum(values));
}

void HostCalls::scatter(const at::Tensor& values, const at::Tensor& sum, at::Tensor whole,
                        at::Tensor own) {
  const std::lock_guard lock(mutex_);
  gathers_.emplace_back(std::move(whole), std::move(own));
  if (!alone_) add(communicator_->reduceScatter(sum, values, on_end_));
}

std::size_t HostCalls::scattered() {
  const std::lock_guard lock(mutex_);
  return alone_ ? gathers_.size() : std::min(finished(), gathers_.size());
}

void HostCalls::gatherNext() {
  const std::lock_guard lock(mutex_);
  const auto& [whole, own] = gathers_.at(gathering_++);
  if (communicator_ != nullptr) add(communicator_->allGather(whole, own, on_end_));
}

std::size_t HostCalls::gathered() {
  const std::lock_guard lock(mutex_);
  return alone_ ? gathering_ : std::max(finished(), gathers_.size()) - gathers_.size();
}

std::optional<Duration> HostCalls::pending() {
  const std::lock_guard lock(mutex_);
  if (finished() == calls_.size()) return std::nullopt;
  return Clock::now() - first_since_;
}

bool HostCalls::await(Duration limit) {
  std::unique_lock lock(mutex_);
  if (calls_.empty()) return true;
  const auto last = calls_.back();
  lock.unlock();
  return last.wait_for(limit) == std::future_status::ready;
}

void HostCalls::abandon() {
  const std::lock_guard lock(mutex_);
  communicator_ = nullptr;
}

bool HostCalls::isAbandoned() {
  const std::lock_guard lock(mutex_);
  return !alone_ && communicator_ == nullptr;
}

// The mutex is held in these two.
void HostCalls::add(std::shared_future<void> call) {
  if (finished_ == calls_.size()) first_since_ = Clock::now();
  calls_.push_back(std::move(call));
}

std::size_t HostCalls::finished() {
  while (finished_ < calls_.size() && calls_[finished_].wait_for(0s) == std::future_status::ready) {
    calls_[finished_].get();
    ++finished_;
    first_since_ = Clock::now();
  }
  return finished_;
}

}  // namespace papilio::pg
