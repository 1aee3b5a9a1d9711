#include "process_group/device/call_memory.hpp"

#include <c10/core/InferenceMode.h>

#include "fault/attempt_vote.hpp"

namespace papilio::pg {

bool CallMemory::awaitTurn(const std::function<bool()>& give_up) const {
  constexpr Duration kGiveUpPeriod = 20ms;
  if (!predecessor_.valid()) return true;
  while (predecessor_.wait_for(kGiveUpPeriod) != std::future_status::ready) {
    if (give_up()) return false;
  }
  return true;
}

bool CallMemory::hasTurn() const {
  return !predecessor_.valid() || predecessor_.wait_for(0s) == std::future_status::ready;
}

// Whether a call of that size could not be open at the same time as all those in `uses_`.
bool CallBuffers::fillsTheOpenBatches(std::uint64_t numel) const {
  std::vector<std::uint64_t> numels;
  for (const LastUse& use : uses_) numels.push_back(use.numel);
  numels.push_back(numel);
  return fault::divideIntoBatches(numels, numels.size()).size() > fault::kOpenBatches;
}

std::shared_ptr<CallMemory> CallBuffers::reserve(const at::Tensor& input, std::int64_t bytes) {
  const auto numel = static_cast<std::uint64_t>(input.numel());
  auto memory = std::make_shared<CallMemory>();
  const std::lock_guard lock(mutex_);
  std::erase_if(uses_, [](const LastUse& use) { return use.buffer.expired(); });
  while (!memory->buffer_ && fillsTheOpenBatches(numel)) {
    const auto oldest = uses_.front().buffer.lock();
    if (oldest && !oldest->is_spoiled && oldest->bytes.device() == input.device() &&
        oldest->bytes.numel() >= bytes) {
      memory->buffer_ = oldest;
      memory->predecessor_ = uses_.front().released;
    }
    uses_.pop_front();
  }
  if (!memory->buffer_) {
    memory->buffer_ = std::make_shared<CallMemory::Buffer>();
    // Up to this size, torch takes memory from a separate pool, which freed activations do not
    // fill.
    constexpr std::int64_t kSmallPool = 1 << 20;
    if (bytes > kSmallPool / 2) bytes = std::max(bytes, kSmallPool + 1);
    try {
      const c10::InferenceMode writable_by_other_threads(false);
      memory->buffer_->bytes = at::empty({bytes}, at::dtype(at::kByte).device(input.device()));
    } catch (const c10::OutOfMemoryError&) {
      return nullptr;
    }
  }
  uses_.push_back({memory->buffer_, memory->released_.get_future(), numel});
  return memory;
}

}  // namespace papilio::pg
