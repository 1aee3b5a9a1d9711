#include "process_group/device/host_calls.hpp"

namespace papilio::pg {

void HostCalls::sum(const at::Tensor& values) {
  const std::lock_guard lock(mutex_);
  calls_.push_back(communicator_->sum(values));
}

void HostCalls::scatterAll() {
  if (!communicator_) return;
  const std::lock_guard lock(mutex_);
  for (const Slices& call : slices_) {
    calls_.push_back(communicator_->reduceScatter(call.sum, call.values, on_end_));
  }
}

std::size_t HostCalls::scattered() {
  const std::lock_guard lock(mutex_);
  return communicator_ ? std::min(finished(), slices_.size()) : slices_.size();
}

void HostCalls::gatherNext() {
  const std::lock_guard lock(mutex_);
  const Slices& call = slices_.at(gathering_++);
  if (communicator_) calls_.push_back(communicator_->allGather(call.whole, call.own, on_end_));
}

std::size_t HostCalls::gathered() {
  const std::lock_guard lock(mutex_);
  return communicator_ ? std::max(finished(), slices_.size()) - slices_.size() : gathering_;
}

bool HostCalls::await(Duration limit) {
  std::unique_lock lock(mutex_);
  if (finished() == calls_.size()) return true;
  const auto last = calls_.back();
  lock.unlock();
  last.wait_for(limit);
  lock.lock();
  return finished() == calls_.size();
}

// The mutex is held.
std::size_t HostCalls::finished() {
  while (finished_ < calls_.size() && calls_[finished_].wait_for(0s) == std::future_status::ready) {
    calls_[finished_].get();
    ++finished_;
  }
  return finished_;
}

}  // namespace papilio::pg
