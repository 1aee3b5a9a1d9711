#include "process_group/device/pinned_pool.hpp"

#include <c10/core/InferenceMode.h>

#include <algorithm>
#include <bit>
#include <condition_variable>
#include <deque>
#include <map>
#include <mutex>

namespace papilio::pg {

namespace {

class PinnedPool {
 public:
  at::Tensor take(const at::Tensor& like, Duration patience) {
    const auto options = at::TensorOptions(like.dtype());
    const std::uint64_t bytes =
        std::max<std::uint64_t>((like.nbytes() + kAlignment - 1) / kAlignment, 1) * kAlignment;
    std::unique_lock lock(mutex_);
    do {
      for (Slab& slab : slabs_) {
        if (const auto offset = slab.gapOf(bytes)) return lend(slab, *offset, bytes, like);
      }
      if (grow(lock, bytes)) return lend(slabs_.back(), 0, bytes, like);
    } while (patience > Duration{} && bytes <= largest_ &&
             released_.wait_for(lock, patience) == std::cv_status::no_timeout);
    return at::empty(like.sizes(), options);
  }

 private:
  static constexpr std::uint64_t kAlignment = 256;
  static constexpr std::uint64_t kSmallestSlab = 1 << 20;

  struct Slab {
    at::Tensor memory;
    std::map<std::uint64_t, std::uint64_t> lent{};  // sizes by offset

    std::optional<std::uint64_t> gapOf(std::uint64_t bytes) const {
      std::uint64_t free = 0;
      for (const auto& [offset, size] : lent) {
        if (offset - free >= bytes) return free;
        free = offset + size;
      }
      return memory.nbytes() - free >= bytes ? std::optional(free) : std::nullopt;
    }
  };

  // Pinning takes long and can wait for the device, so it does not hold the lock.
  bool grow(std::unique_lock<std::mutex>& lock, std::uint64_t bytes) {
    const std::uint64_t size = std::bit_ceil(std::max(bytes, kSmallestSlab));  // as torch rounds
    if (size > kMostPinnedBytes - reserved_) return false;
    reserved_ += size;
    lock.unlock();
    at::Tensor memory;
    try {
      memory = at::empty({static_cast<std::int64_t>(size)},
                         at::TensorOptions(at::kByte).pinned_memory(true));
    } catch (const c10::Error&) {
      // The host refuses to pin more. If the GPU has failed, the copy will say so.
    }
    lock.lock();
    if (!memory.defined()) return false;
    largest_ = std::max(largest_, size);
    slabs_.push_back({memory});
    return true;
  }

  at::Tensor lend(Slab& slab, std::uint64_t offset, std::uint64_t bytes, const at::Tensor& like) {
    slab.lent[offset] = bytes;
    const auto release = [this, &slab, offset](void*) {
      const std::lock_guard lock(mutex_);
      slab.lent.erase(offset);
      released_.notify_all();
    };
    return at::from_blob(static_cast<std::byte*>(slab.memory.data_ptr()) + offset, like.sizes(),
                         release, at::TensorOptions(like.dtype()));
  }

  std::mutex mutex_;
  std::condition_variable released_;
  std::deque<Slab> slabs_;
  std::uint64_t reserved_ = 0;
  std::uint64_t largest_ = 0;
};

}  // namespace

at::Tensor stagingMemoryFor(const at::Tensor& like, Duration patience) {
  static auto* pool = new PinnedPool;
  const c10::InferenceMode writable_by_other_threads(false);
  return pool->take(like, patience);
}

}  // namespace papilio::pg
