// The calls of one attempt to the host backend. The network's thread launches and polls them, while
// the device thread keeps their time and may take the communicator away. Thread-safe.
#pragma once

#include <chrono>
#include <mutex>
#include <vector>

#include "process_group/device/communicator.hpp"
#include "slices/attempt.hpp"

namespace papilio::pg {

class HostCalls final : public slices::NodeCollectives {
 public:
  // A node of one rank has no communicator, and all its collectives end at once.
  explicit HostCalls(Communicator* communicator, Communicator::OnEnd on_end = {})
      : communicator_(communicator), alone_(!communicator), on_end_(std::move(on_end)) {}

  void sum(const at::Tensor& values);
  // Launches a reduce-scatter, and prepares the all-gather of `own` into `whole` for gatherNext().
  void scatter(const at::Tensor& values, const at::Tensor& sum, at::Tensor whole, at::Tensor own);

  std::size_t scattered() override;
  void gatherNext() override;
  std::size_t gathered() override;

  // Returns for how long the first unfinished call has been the first, or nothing if all have
  // ended. Throws the error of a call.
  std::optional<Duration> pending();
  // Waits for the last call, and returns false if it has not ended within `limit`.
  bool await(Duration limit);
  // The communicator is about to end.
  void abandon();
  bool isAbandoned();

 private:
  using Clock = std::chrono::steady_clock;

  void add(std::shared_future<void> call);
  std::size_t finished();

  std::mutex mutex_;
  Communicator* communicator_;
  const bool alone_;
  const Communicator::OnEnd on_end_;
  std::vector<std::shared_future<void>> calls_;
  std::size_t finished_ = 0;
  Clock::time_point first_since_;
  std::vector<std::pair<at::Tensor, at::Tensor>> gathers_;
  std::size_t gathering_ = 0;
};

}  // namespace papilio::pg
