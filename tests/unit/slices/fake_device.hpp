// A slices::Device that runs the source of the real kernels on the CPU. Its streams throw
// std::logic_error if they are given memory that is not the device's.
#pragma once

#include <deque>
#include <functional>
#include <map>
#include <mutex>

#include "cuda/bodies.hpp"
#include "slices/device.hpp"

namespace papilio::slices::testing {

// Deferred work waits until the test runs it. Immediate work is thread-safe.
enum class Timing : std::uint8_t { immediate, deferred };

enum class Kernel : std::uint8_t { none, average, contribute, checksum, project };

class FakeDevice final : public Device {
 public:
  explicit FakeDevice(Timing when = Timing::immediate, unsigned blocks_per_grid = 1)
      : timing(when), grid(blocks_per_grid) {}

  void attachThread() override {}
  std::unique_ptr<Stream> newStream() override;
  Blocks& blocks() override { return blocks_; }
  std::string pciAddress() const override { return "0000:3b:00.0"; }

  // The memory lives as long as the device. Small buffers begin with garbage.
  std::byte* allocate(std::size_t bytes);
  void requireOwn(const std::byte* data, std::size_t bytes) const;

  const Timing timing;
  const unsigned grid;
  Kernel faulty = Kernel::none;  // this kernel skips its last pack

 private:
  mutable std::mutex mutex_;
  std::map<const std::byte*, std::pair<std::size_t, std::shared_ptr<void>>> allocations_;
  Blocks blocks_{[this](std::size_t bytes, Place) { return allocate(bytes); }};
};

class FakeStream final : public Stream {
 public:
  explicit FakeStream(const FakeDevice& device) : device_(device) {}

  // Runs the oldest deferred work, and returns false if there is none.
  bool runNext();

  void copy(std::byte* to, const std::byte* from, std::size_t bytes) override;
  void average(std::span<const Source> sources, double times, double over, std::uint64_t seed,
               const Elements& out) override;
  void contribute(const NodeSum& sum, const Elements& out) override;
  void checksumContribution(const Elements& contribution, std::uint64_t seed,
                            std::uint32_t source) override;
  void checksumResult(const Elements& result, std::uint64_t seed) override;
  void projectTerm(const Elements& term) override;
  Mark mark() override;
  Mark reached() override { return reached_; }
  Mark fetchTotals() override;
  Totals totals() const override { return totals_; }

 private:
  void enqueue(std::function<void()> work);
  cuda::Packs packsOf(const Elements& elements, Kernel kernel) const;

  const FakeDevice& device_;
  std::deque<std::function<void()>> deferred_;
  cuda::Counters counters_{};
  Totals totals_;
  Mark marks_ = 0;
  Mark reached_ = 0;
};

}  // namespace papilio::slices::testing
