// A device of this process in rounds whose tensors are there (Codec::device): blocks of its memory
// that the lanes send from and receive into, and work, done later and in the order in which it was
// given here. Nothing waits for the device.
//
// One thread at a time, that which drives the engine; what is said to be for any thread is.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <vector>

#include "core/dtype.hpp"
#include "engine/device_memory.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/block_pool.hpp"
#include "engine/transport.hpp"

namespace papilio::engine {

class DeviceWork final : public DeviceArena {
 public:
  // `index`: of the device in this process. Throws std::runtime_error.
  DeviceWork(device::DeviceMemory& memory, int index);

  // For the caller of a collective, because loading a kernel or allocating may wait for all
  // streams. `bytes`: what this rank averages of a tensor.
  void prepare(DType dtype, std::uint64_t bytes);
  // Gives the calling thread this device if it has none, because UCX needs one.
  void adoptThread() const;

  // DeviceArena, any thread. All blocks are of BlockPool::kLargest bytes.
  std::byte* take(std::uint32_t bytes) override;
  void giveBack(std::byte* data, std::uint32_t bytes) override;
  device::Kind kind() const override { return memory_.kind(); }
  std::span<std::byte> pieceOf(const std::byte* data) const override;

  // As reduceWeighted(); `out` may be one of the inputs.
  void average(DType dtype, std::span<const ReduceInput> inputs, std::uint64_t numel, Factor factor,
               std::byte* out);
  // What it points to is not 0 when there was a NaN or an infinity.
  std::shared_ptr<const unsigned> scan(DType dtype, const std::byte* data, std::uint64_t numel);
  void zero(std::byte* data, std::uint64_t bytes);
  // Runs `step` when the device has done what it was given until now; in order.
  void then(std::function<void()> step);
  // The device reads or writes it until then.
  void keep(BlockRef block) {
    then([kept = std::move(block)] {});
  }

  // Runs the steps that are due. False: there were none.
  bool look();
  bool idle() const { return steps_.empty(); }
  // Runs all of them, those that are not due after `limit` as well.
  void finish(std::chrono::milliseconds limit);

 private:
  struct Step {
    std::shared_ptr<device::Event> event;
    std::function<void()> run;
  };
  class Current;
  void grow(std::uint64_t bytes);
  std::uint64_t roomLeft() const;

  device::DeviceMemory& memory_;
  const int index_;
  device::Stream stream_ = nullptr;
  std::deque<Step> steps_;
  std::vector<std::shared_ptr<device::Event>> events_;  // idle

  // Of prepare(): to load the kernels of a type they are launched once, on memory of nobody.
  std::mutex prepare_mutex_;
  std::vector<DType> loaded_;
  std::byte* scratch_ = nullptr;
  std::shared_ptr<unsigned> unread_;

  mutable std::mutex mutex_;  // of what follows
  std::vector<std::span<std::byte>> pieces_;
  std::vector<std::byte*> free_;
};

}  // namespace papilio::engine
