// In the place of NCCL, for the fake device: all_reduce on a stream of its own, through a backend
// of the CPU. Like NCCL it is strict: it waits for a late or dead rank until it is aborted.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include <cstdint>
#include <future>
#include <string>
#include <vector>

namespace fake {

class StandIn final : public c10d::Backend {
 public:
  explicit StandIn(c10::intrusive_ptr<c10d::Backend> inner);
  const std::string getBackendName() const override { return "stand-in"; }
  c10::intrusive_ptr<c10d::Work> allreduce(std::vector<at::Tensor>& tensors,
                                           const c10d::AllreduceOptions& options) override;
  // When it returns, nothing is written any more.
  void abort() override;
  // After the next sum has reached the peers, this process gets a wrong result and meets the fault:
  // "error", "hang", "kill", "stop", or "silent" for no sign of it.
  static void spoilNext(const std::string& fault);

 private:
  const c10::intrusive_ptr<c10d::Backend> inner_;
  const std::int64_t stream_;
  std::promise<void> abort_;
  const std::shared_future<void> aborted_ = abort_.get_future();
};

}  // namespace fake
