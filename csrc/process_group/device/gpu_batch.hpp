// Runs one attempt on the device thread, between its two votes. That thread makes no CUDA call
// while NCCL runs, because a kernel that waits for a dead peer can block such calls until it is
// aborted.
#pragma once

#include "process_group/device/ballots.hpp"
#include "process_group/device/gpu_call.hpp"
#include "process_group/device/host_link.hpp"
#include "process_group/device/network_link.hpp"

namespace papilio::pg {

class GpuBatch {
 public:
  struct Terms {
    const fault::AttemptPlan& plan;
    const fault::GroupOptions& options;
    std::uint32_t size;  // of the group
    Seq vote;            // that has opened it
    slices::Lease slab;
  };

  // Every call has its buffers.
  GpuBatch(GpuCalls calls, Terms terms, Ballots& ballots, HostLink& host, NetworkLink& network)
      : calls_(std::move(calls)),
        terms_(std::move(terms)),
        ballots_(ballots),
        host_(host),
        network_(network) {}

  // Returns whether this rank has all results, and enters what the kernels have found.
  bool run(fault::HostBallot& ballot);
  // The vote has accepted the results.
  void deliver();

 private:
  bool sumWithinHost(fault::HostBallot& ballot);
  bool averageBetweenNodes(fault::HostBallot& ballot);
  // Returns why it has cancelled the attempt, or an empty string if that has ended by itself.
  std::string supervise(const std::future<slices::Network::Outcome>& outcome, HostCalls& calls);
  DeviceOp& op() const { return *calls_.front()->op; }

  const GpuCalls calls_;
  Terms terms_;
  Ballots& ballots_;
  HostLink& host_;
  NetworkLink& network_;
};

}  // namespace papilio::pg
