#include "process_group/device/open_calls.hpp"

#include <algorithm>
#include <utility>

namespace papilio::pg {

namespace {

bool conflict(const Staged::Extent& one, const Staged::Extent& other) {
  return (one.written || other.written) && one.start < other.stop && other.start < one.stop;
}

bool hasUnseenError(const std::shared_ptr<Ending>& ending) { return ending->has_unseen_error; }

}  // namespace

void OpenCalls::forgetFinished() {
  constexpr std::size_t kMostFailed = 64;
  std::erase_if(failed_, std::not_fn(hasUnseenError));
  std::erase_if(entries_, [&](const Entry& entry) {
    if (!entry.ending->hasFinished()) return false;
    if (hasUnseenError(entry.ending) && failed_.size() < kMostFailed)
      failed_.push_back(entry.ending);
    return true;
  });
}

std::vector<std::shared_ptr<const Ending>> OpenCalls::predecessorsOf(const Extents& extents) const {
  std::vector<std::shared_ptr<const Ending>> found;
  for (const Entry& entry : entries_) {
    if (std::ranges::find_first_of(entry.extents, extents, conflict) != entry.extents.end())
      found.push_back(entry.ending);
  }
  return found;
}

void OpenCalls::enter(DeviceOp& op) {
  Extents extents = op.staged().extents();
  const std::lock_guard lock(mutex_);
  forgetFinished();
  op.setPredecessors(predecessorsOf(extents));
  entries_.push_back({std::move(extents), op.ending()});
}

// Every call ends within its timeout.
void OpenCalls::awaitPredecessors(const Tensors& outputs, const Tensors& inputs) {
  std::unique_lock lock(mutex_);
  forgetFinished();
  if (entries_.empty()) return;
  Extents extents;
  for (const at::Tensor& tensor : outputs) extents.push_back(Staged::extentOf(tensor, true));
  for (const at::Tensor& tensor : inputs) extents.push_back(Staged::extentOf(tensor, false));
  const auto predecessors = predecessorsOf(extents);
  lock.unlock();
  for (const auto& call : predecessors) call->finished.wait();
}

bool OpenCalls::awaitAll() {
  std::unique_lock lock(mutex_);
  const std::vector<Entry> open = entries_;
  lock.unlock();
  for (const Entry& entry : open) entry.ending->finished.wait();
  lock.lock();
  forgetFinished();
  return std::exchange(failed_, {}).empty();
}

}  // namespace papilio::pg
