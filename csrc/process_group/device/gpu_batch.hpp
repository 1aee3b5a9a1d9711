// One attempt between hosts, from the vote that opens it to the vote that closes it. Only the
// device thread uses it. The network and the communicator do its work meanwhile.
#pragma once

#include "process_group/device/ballots.hpp"
#include "process_group/device/gpu_call.hpp"
#include "process_group/device/host_link.hpp"
#include "process_group/device/network_link.hpp"

namespace papilio::pg {

class GpuBatch {
 public:
  struct Terms {
    fault::AttemptPlan plan;
    const fault::GroupOptions& options;
    std::uint32_t size;  // of the group
    std::uint64_t seed;  // all ranks have the same, and no two batches do
    slices::Lease slab;
  };

  // Every call has its memory.
  GpuBatch(GpuCalls calls, Terms terms, HostLink& host, NetworkLink& network)
      : calls_(std::move(calls)), terms_(std::move(terms)), host_(host), network_(network) {}

  const GpuCalls& calls() const { return calls_; }
  const fault::AttemptPlan& plan() const { return terms_.plan; }

  // Does nothing the second time. The earlier calls that had its memory must have ended.
  void start(const Ballots& ballots);
  // Returns whether this rank has all results, and enters what the kernels have found.
  bool finish(fault::HostBallot& ballot, const Ballots& ballots);
  // An earlier batch has failed. Returns when no thread uses this one any more.
  void discard(const Ballots& ballots, bool cancels);
  // The vote has accepted the results.
  void deliver();

 private:
  bool finishBetweenNodes(fault::HostBallot& ballot, const Ballots& ballots);
  // Returns why it has cancelled the attempt, or an empty string if that has ended by itself.
  std::string supervise(slices::Network& network, const Ballots& ballots);
  bool awaitHostCalls(const Ballots& ballots);
  DeviceOp& op() const { return *calls_.front()->op; }

  const GpuCalls calls_;
  Terms terms_;
  HostLink& host_;
  NetworkLink& network_;
  std::vector<GpuBuffers> buffers_;
  std::optional<HostCalls> host_calls_;  // from the start until the end of its work
  std::future<slices::Network::Outcome> outcome_;
};

}  // namespace papilio::pg
