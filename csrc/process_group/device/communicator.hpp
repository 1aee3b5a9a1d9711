// One instance of the host backend. Any call into NCCL can hang when a peer dies, and a kernel that
// hangs can block the CUDA calls of all threads. One thread therefore makes the calls, a second one
// aborts them, and only sumInStream() blocks. Thread-safe.
#pragma once

#include <ATen/ATen.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <functional>
#include <future>
#include <memory>
#include <optional>
#include <stdexcept>

#include "core/time.hpp"

namespace papilio::pg {

// Other errors of a start, such as a lack of memory, say nothing about the hardware.
struct SelfTestFailed : std::runtime_error {
  SelfTestFailed(const std::string& what, bool wrong) : runtime_error(what), is_wrong(wrong) {}
  bool is_wrong;  // a sum was wrong; otherwise it did not end
};

inline constexpr Duration kPeerCheckPeriod = 20ms;

std::uint32_t microsecondsPerMib(Duration time, std::uint64_t bytes);

class Communicator {
 public:
  // A launch of the self-test may have to connect an algorithm, and the first one starts NCCL.
  // An early call has been launched without knowing that the peers are ready for it.
  enum class Phase : std::uint8_t { first_launch, test_launch, test_call, early_call, call };
  struct Config {
    // Runs with the communicator's device as the current one. May take the GIL, block and throw.
    std::function<c10::intrusive_ptr<c10d::Backend>()> make;
    c10::Device device;
    std::int64_t numel;  // of the self-test's largest call
    bool slices;         // the self-test includes reduce-scatters and all-gathers
    bool timed;          // it measures a large sum
    // Runs now and then while a call waits, and returns how much longer it may wait. If it throws,
    // all open calls fail with that error.
    std::function<Duration(Duration waited, Phase phase)> supervise;
  };

  // Starts to connect, and then to test.
  explicit Communicator(Config config);
  ~Communicator() { close(); }
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  c10::Device device() const;
  const std::shared_future<void>& started() const { return started_; }
  std::uint32_t testTime() const;  // see fault::HostBallot::nccl_time
  // Enqueues a sum or a mean in the caller's current stream. Returns false if the communicator has
  // failed; the kernel may then still be launched until ended().
  bool sumInStream(const at::Tensor& values, bool averages);
  // Says what the oldest such sum waits for from now on, or that none is left.
  void supervise(std::optional<Phase> phase);
  // These are queued on the device in order, after the work in its inbound stream. `on_end` runs
  // when the future is ready. The tensors of a call that fails may be written until ended().
  using OnEnd = std::function<void()>;
  std::shared_future<void> sum(at::Tensor values);
  std::shared_future<void> reduceScatter(at::Tensor slice, at::Tensor values, OnEnd on_end);
  std::shared_future<void> allGather(at::Tensor whole, at::Tensor slice, OnEnd on_end);
  // Fails all open and later calls, and aborts the backend. So does the failure of any call.
  void close();
  bool isClosed() const;
  // Returns true only if no abort has begun before this call. torch aborts within a launch that
  // finds an error, so this waits up to `limit` for a launch in progress.
  bool isIntact(Duration limit) const;
  std::string error() const;  // of a closed one
  const std::shared_future<void>& ended() const { return ended_; }

 private:
  class State;
  std::shared_ptr<State> state_;
  std::shared_future<void> started_;
  std::shared_future<void> ended_;
};

}  // namespace papilio::pg
