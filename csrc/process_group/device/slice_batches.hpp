// The batches of calls whose slices cross the network (docs/adr/0024). A vote opens each batch and
// a second one closes it, while the next batch runs. Only the device thread uses this.
#pragma once

#include <deque>

#include "process_group/device/gpu_batch.hpp"
#include "process_group/device/nccl_turn.hpp"

namespace papilio::pg {

class SliceBatches {
 public:
  SliceBatches(const fault::GroupOptions& options, std::uint32_t size, HostLink& host,
               NetworkLink& network)
      : options_(options), size_(size), host_(host), network_(network) {}

  bool empty() const { return batches_.empty(); }
  // Enters the calls that this rank can begin after the vote, and reserves what they need. If there
  // are open batches, that vote closes the first.
  void offer(const GpuTurn& turn, fault::HostBallot& ballot);
  // The last vote has opened the plan's calls.
  void open(const GpuTurn& turn, const fault::AttemptPlan& plan);
  // Starts all open batches, and returns the oldest.
  GpuBatch& start(const Ballots& ballots);
  void dropOldest() { batches_.pop_front(); }
  void discard(const Ballots& ballots, bool cancels);
  void releaseIfIdle();

 private:
  // What the batches hold from the ballot that offers the first until the end of the last.
  struct Reservation {
    NcclTurn nccl;
    NetworkLink::Slabs slabs;
  };

  std::size_t openCalls() const;

  const fault::GroupOptions& options_;
  const std::uint32_t size_;
  HostLink& host_;
  NetworkLink& network_;
  Reservation reservation_;
  std::deque<GpuBatch> batches_;  // their calls are the first in the device queue
};

}  // namespace papilio::pg
