// Averages between hosts whose traffic the CPU has to compress or encrypt. NCCL sums within each
// host, each rank brings its part of that sum into an ordinary round, and NCCL gathers the result.
#pragma once

#include "process_group/device/ballots.hpp"
#include "process_group/device/host_link.hpp"
#include "process_group/device/host_sum.hpp"

namespace papilio::pg {

class RelayedAverage {
 public:
  struct Terms {
    Rank me;
    const fault::Hosts& hosts;
    const fault::GroupOptions& options;
  };

  RelayedAverage(Terms terms, Ballots& ballots, HostLink& host, const GpuCall& call)
      : terms_(terms), ballots_(ballots), host_(host), call_(call), op_(*call.op) {}

  // Before the first vote. Returns whether NCCL can take this rank's tensor.
  bool prepare();
  // After that vote. Returns the end of the all-reduce, or nothing if the request is to be staged.
  std::optional<engine::Completion> run(const fault::HostPlan& plan,
                                        engine::AllreduceRequest& request);

 private:
  bool sum(const at::Tensor& values);

  const Terms terms_;
  Ballots& ballots_;
  HostLink& host_;
  const GpuCall& call_;
  DeviceOp& op_;
  std::optional<HostSum> sum_;
};

}  // namespace papilio::pg
