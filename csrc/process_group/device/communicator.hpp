// One instance of the host backend. Any call into NCCL can hang when a peer dies, so all calls run
// on background threads, and no method blocks.
#pragma once

#include <ATen/ATen.h>
#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <functional>
#include <future>
#include <memory>
#include <stdexcept>

#include "core/time.hpp"

namespace papilio::pg {

// A sum of the self-test was wrong or did not end. Other errors of a start, such as a lack of
// memory, say nothing about the hardware.
struct SelfTestFailed : std::runtime_error {
  using std::runtime_error::runtime_error;
};

inline constexpr Duration kPeerCheckPeriod = 20ms;

class Communicator {
 public:
  // Runs with the communicator's device as the current one. May take the GIL, block and throw.
  using Make = std::function<c10::intrusive_ptr<c10d::Backend>()>;

  struct SelfTest {
    std::int64_t numel;  // of the largest call
    bool slices;         // it includes reduce-scatters and all-gathers
    Duration limit;      // for each call
    // Throws if a rank is gone. A background thread calls it while a call waits.
    std::function<void()> require_peers;
  };

  // Starts to connect, and then to test.
  Communicator(Make make, c10::Device device, const SelfTest& test);
  ~Communicator();  // aborts the backend
  Communicator(const Communicator&) = delete;
  Communicator& operator=(const Communicator&) = delete;

  c10::Device device() const;
  const std::shared_future<void>& started() const { return started_; }
  // These run one after the other, and after the work in the device's inbound stream. `on_end` runs
  // when the future is ready.
  using OnEnd = std::function<void()>;
  std::shared_future<void> sum(at::Tensor values);
  std::shared_future<void> reduceScatter(at::Tensor slice, at::Tensor values, OnEnd on_end);
  std::shared_future<void> allGather(at::Tensor whole, at::Tensor slice, OnEnd on_end);
  // Becomes ready when the backend has ended, after this object's destruction.
  const std::shared_future<void>& ended() const { return ended_; }

 private:
  struct State;
  std::unique_ptr<State> state_;
  std::shared_future<void> started_;
  std::shared_future<void> ended_;
};

}  // namespace papilio::pg
