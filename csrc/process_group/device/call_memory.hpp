// The device memory in which an attempt works on its copy of a tensor. torch reuses cached memory
// only within a stream, so on any other stream than the caller's, a nearly full GPU would have to
// release its cache. The host issues calls far ahead of the GPU, so they share a few buffers.
#pragma once

#include <ATen/ATen.h>

#include <atomic>
#include <deque>
#include <future>
#include <memory>
#include <mutex>

namespace papilio::pg {

// One call's turn with a buffer. The next call's turn begins when this object is gone, and no
// stream may use the buffer then.
class CallMemory {
 public:
  const at::Tensor& bytes() const { return buffer_->bytes; }
  bool sharesBufferWith(const CallMemory& other) const { return buffer_ == other.buffer_; }
  // Returns false if `give_up` has ended the wait. The call's input must be ready, because the
  // program's earlier work may have used the buffer.
  bool awaitTurn(const std::function<bool()>& give_up) const;
  bool hasTurn() const;
  // NCCL has failed and may still write to the buffer, so no other call can use it.
  void spoil() { buffer_->is_spoiled = true; }
  bool isSpoiled() const { return buffer_->is_spoiled; }

 private:
  friend class CallBuffers;
  struct Buffer {
    at::Tensor bytes;
    std::atomic<bool> is_spoiled{false};
  };

  std::promise<void> released_;  // is broken, after the buffer has been released
  std::shared_ptr<Buffer> buffer_;
  std::shared_future<void> predecessor_;
};

// It owns no buffer, so each returns to torch's cache after its last call. Thread-safe.
class CallBuffers {
 public:
  // The issuing thread calls it in the order of issue. Returns null if the device has no memory.
  std::shared_ptr<CallMemory> reserve(const at::Tensor& input, std::int64_t bytes);

 private:
  struct LastUse {
    std::weak_ptr<CallMemory::Buffer> buffer;
    std::shared_future<void> released;
    std::uint64_t numel;
  };

  bool fillsTheOpenBatches(std::uint64_t numel) const;

  std::mutex mutex_;
  std::deque<LastUse> uses_;  // the oldest is first
};

}  // namespace papilio::pg
