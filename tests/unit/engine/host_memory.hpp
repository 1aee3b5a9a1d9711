// A device whose memory is the host's and whose streams do everything at once, or when told to.
#pragma once

#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "cuda/bodies.hpp"
#include "cuda/dispatch.hpp"
#include "engine/device_memory.hpp"

namespace papilio::device::testing {

class HostMemory final : public DeviceMemory {
 public:
  // From now on work waits until run(), which may be called on a thread of its own. It does what
  // there is when it is called.
  std::atomic<bool> later{false};
  void run() {
    std::unique_lock lock(mutex_);
    for (std::size_t left = work_.size(); left != 0; --left) {
      const auto next = std::move(work_.front());
      work_.pop_front();
      lock.unlock();
      next();
      lock.lock();
    }
  }
  std::atomic<int> averages{0};

  Kind kind() const override { return Kind::host; }
  int exchangeCurrent(int index) override { return std::exchange(current_, index); }
  Stream newStream() override { return this; }
  std::byte* allocate(std::uint64_t bytes) override {
    blocks_.push_back(std::make_unique<std::byte[]>(bytes));
    std::memset(blocks_.back().get(), 0xee, bytes);
    return blocks_.back().get();
  }
  // As on a device, the memory of a flag stays when it is dropped, and may be another's by then.
  std::shared_ptr<unsigned> newFlag() override {
    std::lock_guard lock(mutex_);
    return {&flags_.emplace_back(0), [this](const unsigned* flag) {
              std::lock_guard again(mutex_);
              dropped_.insert(flag);
            }};
  }
  std::unique_ptr<Event> newEvent() override { return std::make_unique<HostEvent>(*this); }

  void average(DType dtype, std::span<const Input> inputs, double times, double over,
               std::uint64_t numel, std::byte* out, Stream) override {
    ++averages;
    cuda::Members members{};
    for (const auto& input : inputs) {
      members.data[members.count] = input.data;
      members.weight[members.count++] = input.weight;
    }
    const cuda::Scale scale(times, over);
    enqueue([=] {
      cuda::forFloating(dtype, 0, [&](auto element) {
        cuda::averageElements<decltype(element)>(members, scale, numel, false, out, 0, 1);
        return 0;
      });
    });
  }
  void scan(DType dtype, const std::byte* data, std::uint64_t numel, unsigned* flag,
            Stream) override {
    enqueue([=, this] {
      std::lock_guard lock(mutex_);
      if (dropped_.contains(flag)) ADD_FAILURE() << "a flag was dropped before its scan had run";
      *flag |= cuda::forFloating(dtype, 0u, [&](auto element) -> unsigned {
        return cuda::nonFiniteElements<decltype(element)>(data, numel, false, 0, 1) ? 1 : 0;
      });
    });
  }
  void zero(std::byte* to, std::uint64_t bytes, Stream) override {
    enqueue([=] { std::memset(to, 0, bytes); });
  }

 private:
  class HostEvent final : public Event {
   public:
    explicit HostEvent(HostMemory& memory) : memory_(memory) {}
    void record(Stream) override {
      ++*pending_;
      memory_.enqueue([pending = pending_] { --*pending; });
    }
    bool done() override { return *pending_ == 0; }

   private:
    HostMemory& memory_;
    std::shared_ptr<std::atomic<int>> pending_ = std::make_shared<std::atomic<int>>(0);
  };

  void enqueue(std::function<void()> work) {
    if (later) {
      std::lock_guard lock(mutex_);
      work_.push_back(std::move(work));
    } else {
      work();
    }
  }

  int current_ = 0;
  std::mutex mutex_;
  std::deque<unsigned> flags_;
  std::set<const unsigned*> dropped_;
  std::deque<std::function<void()>> work_;
  std::vector<std::unique_ptr<std::byte[]>> blocks_;
};

// Like that of any device it outlives its users.
inline HostMemory& newMemory() {
  static auto* all = new std::deque<HostMemory>;
  return all->emplace_back();
}

}  // namespace papilio::device::testing
