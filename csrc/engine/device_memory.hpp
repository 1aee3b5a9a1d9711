// What averages need of a device: memory, and work
// on streams. One object per kind of device; implemented for CUDA in cuda/cuda_memory.cu, for tests
// on host memory. Everything is about the current device of the calling thread; nothing waits for a
// device. Thread-safe. What fails throws std::runtime_error with the device's own
// words.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "core/dtype.hpp"

namespace papilio::device {

enum class Kind : std::uint8_t { cuda, host };  // host: a device of tests
using Stream = void*;                           // the device's own handle

struct Input {
  const std::byte* data = nullptr;
  float weight = 1.0F;
};

// A point in a stream; done until it is recorded.
class Event {
 public:
  virtual ~Event() = default;
  virtual void record(Stream stream) = 0;
  virtual bool done() = 0;
};

class DeviceMemory {
 public:
  virtual ~DeviceMemory() = default;
  virtual Kind kind() const = 0;
  // Makes that device the calling thread's; returns the one before, -1 when it has used none yet.
  virtual int exchangeCurrent(int index) = 0;
  virtual Stream newStream() = 0;                        // for the life of the process
  virtual std::byte* allocate(std::uint64_t bytes) = 0;  // for the life of the process
  // A zero that scan() may set and the host reads. Dropped when nothing on the device uses it.
  virtual std::shared_ptr<unsigned> newFlag() = 0;
  virtual std::unique_ptr<Event> newEvent() = 0;

  // out = times / over * sum_k weight_k * in_k, as engine::reduceWeighted, bit for bit. `out` may
  // be one of the inputs, or pinned host memory.
  virtual void average(DType dtype, std::span<const Input> inputs, double times, double over,
                       std::uint64_t numel, std::byte* out, Stream stream) = 0;
  // Sets *flag when there is a NaN or an infinity.
  virtual void scan(DType dtype, const std::byte* data, std::uint64_t numel, unsigned* flag,
                    Stream stream) = 0;
  virtual void zero(std::byte* to, std::uint64_t bytes, Stream stream) = 0;
};

}  // namespace papilio::device
