// What the exchange of slices needs of a GPU. cuda/ implements it, and so does a fake in the tests.
// No method waits for the device, and a failure throws DeviceError.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <stdexcept>
#include <string>

#include "core/dtype.hpp"
#include "core/layout.hpp"
#include "slices/blocks.hpp"

namespace papilio::slices {

struct DeviceError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// It may pass, and says nothing about the hardware.
struct DeviceUnavailable : DeviceError {
  using DeviceError::DeviceError;
};

struct OutOfMemory : DeviceUnavailable {
  using DeviceUnavailable::DeviceUnavailable;
};

// Ranges begin and end at multiples of so many elements.
inline constexpr std::uint64_t kAlignment = 64;

// A range of a tensor, somewhere in device memory or pinned memory.
struct Elements {
  DType dtype;
  ElementRange range;
  std::byte* data;  // of range.start
};

struct Source {
  const std::byte* data;
  float weight;
};

// One slice of the sum of a node's ranks, in float32, or in float64 for float64.
struct NodeSum {
  const std::byte* data;
  double weight;       // divides it for a type of two bytes
  std::uint64_t used;  // so many elements are averaged, and the others are padding
  std::uint64_t seed;
  std::uint32_t source;  // the index that it will have in an average
};

// What the kernels of a stream have found.
struct Totals {
  // The checksums of contributions, minus those of averaged sources. Over all ranks, it is zero.
  std::uint64_t balance = 0;
  std::uint64_t result = 0;
  bool nonfinite = false;
  // The projections of a sum's terms, minus those of its output. Over a host, it is nearly zero.
  double drift = 0;
  double magnitude = 0;  // the sum of the terms' absolute values
};

// Runs work in order. One thread at a time uses it, after Device::attachThread().
class Stream {
 public:
  using Mark = std::uint64_t;
  virtual ~Stream() = default;

  virtual void copy(std::byte* to, const std::byte* from, std::size_t bytes) = 0;
  // out = times / over * the weighted sum of the sources, with the bits of the CPU's average.
  virtual void average(std::span<const Source> sources, double times, double over,
                       std::uint64_t seed, const Elements& out) = 0;
  // Writes the sum to `out` as a contribution, and adds its checksum and its projection.
  virtual void contribute(const NodeSum& sum, const Elements& out) = 0;
  // `source` is the index that the contribution will have in an average.
  virtual void checksumContribution(const Elements& contribution, std::uint64_t seed,
                                    std::uint32_t source) = 0;
  virtual void checksumResult(const Elements& result, std::uint64_t seed) = 0;
  virtual void projectTerm(const Elements& term) = 0;  // in float32 or float64

  // Marks increase, and begin with 1.
  virtual Mark mark() = 0;
  // The last mark that the device has passed, or 0.
  virtual Mark reached() = 0;
  // Fetches the totals and resets them. totals() is valid when the returned mark is reached.
  virtual Mark fetchTotals() = 0;
  virtual Totals totals() const = 0;
};

// Thread-safe. It lives as long as the process.
class Device {
 public:
  virtual ~Device() = default;
  virtual void attachThread() = 0;
  virtual std::unique_ptr<Stream> newStream() = 0;  // may wait for the device
  virtual Blocks& blocks() = 0;
  virtual std::string pciAddress() const = 0;  // "0000:3b:00.0"
};

}  // namespace papilio::slices
