// The calls of one attempt to the host backend. The network's thread launches and polls them, and
// the device thread waits for them. Thread-safe.
#pragma once

#include <memory>
#include <mutex>
#include <vector>

#include "process_group/device/communicator.hpp"
#include "slices/attempt.hpp"

namespace papilio::pg {

class HostCalls final : public slices::NodeCollectives {
 public:
  // The tensors of one reduce-scatter, and of the all-gather that follows it.
  struct Slices {
    at::Tensor values;
    at::Tensor sum;
    at::Tensor whole;
    at::Tensor own;
  };

  // A node of one rank has no communicator, and all its collectives end at once.
  explicit HostCalls(std::shared_ptr<Communicator> communicator, std::vector<Slices> slices = {},
                     Communicator::OnEnd on_end = {})
      : communicator_(std::move(communicator)),
        slices_(std::move(slices)),
        on_end_(std::move(on_end)) {}

  const std::shared_ptr<Communicator>& communicator() const { return communicator_; }
  void sum(const at::Tensor& values);

  void scatterAll() override;
  std::size_t scattered() override;
  void gatherNext() override;
  std::size_t gathered() override;

  // Returns whether all calls so far have ended within `limit`. Throws the error of a call.
  bool await(Duration limit);

 private:
  std::size_t finished();

  const std::shared_ptr<Communicator> communicator_;
  const std::vector<Slices> slices_;
  const Communicator::OnEnd on_end_;
  std::mutex mutex_;
  std::vector<std::shared_future<void>> calls_;
  std::size_t finished_ = 0;
  std::size_t gathering_ = 0;
};

}  // namespace papilio::pg
