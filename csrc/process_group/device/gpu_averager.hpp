// Averages large device tensors on the GPUs (docs/adr/0024). A vote opens each batch of calls and a
// second one closes it, while the next batch runs. Unless both are unanimous, the first call is
// staged through host memory. It runs on the device thread, or while that is idle.
//
// A rank whose vote has timed out cannot know its outcome. Every call that is not averaged here
// therefore issues the same collectives, whatever the reason: two votes and the staged round.
#pragma once

#include <atomic>
#include <deque>
#include <optional>

#include "process_group/device/ballots.hpp"
#include "process_group/device/gpu_batch.hpp"
#include "process_group/device/nccl_turn.hpp"
#include "process_group/device/network_link.hpp"

namespace papilio::pg {

class DeviceQueue;
class PendingWrites;

class GpuAverager {
 public:
  struct Config {
    HostLink::Config host;
    NetworkLink::Config network;
    bool uses_nccl;
    fault::GpuRules rules;
    fault::GroupOptions options;
  };
  // The call at the head of the device queue.
  struct Turn {
    const std::shared_ptr<GpuCall>& call;
    engine::AllreduceRequest& request;
    Ballots& ballots;
    std::weak_ptr<engine::Group> group;
    const DeviceQueue& queue;
    PendingWrites& writes;
  };
  // It takes over the communicator of the group's previous view, if there is one.
  GpuAverager(Config config, const GpuAverager* previous);

  // The issuing thread calls it, because it takes the interpreter lock and allocates memory.
  static std::shared_ptr<GpuCall> issue(const std::shared_ptr<GpuAverager>& averager,
                                        const at::Tensor& tensor, const RoundShape& shape);
  // Counts a call that needs no vote, and returns false if this one does.
  bool skipsVote();
  // Returns the end of the all-reduce, or nothing if its request is to be staged and submitted.
  std::optional<engine::Completion> run(const Turn& turn);
  void shutdown();

 private:
  // What the batches hold from the ballot that offers the first until the end of the last.
  struct Reservation {
    NcclTurn nccl;
    NetworkLink::Slabs slabs;
  };

  std::uint32_t identify(c10::Device device) const;
  std::shared_ptr<CallMemory> reserveMemory(const at::Tensor& tensor, const GpuCall& call);
  bool relays(const GpuCall& call) const;
  fault::GpuRules rulesFor(const GpuCall& call) const;
  GpuCalls candidates(const Turn& turn) const;
  fault::HostBallot describe(const GpuCall& call);
  bool isHindered(const Turn& turn);
  void offer(const Turn& turn, fault::HostBallot& ballot);
  // Returns the votes if they are complete.
  std::optional<fault::Votes> open(const Turn& turn, const fault::HostBallot& ballot);
  std::optional<engine::Completion> average(const Turn& turn);
  std::optional<engine::Completion> runRelayed(const Turn& turn);
  std::size_t openCalls() const;
  void openBatches(const Turn& turn, const fault::AttemptPlan& plan);
  std::optional<engine::Completion> closeBatch(const Turn& turn);
  void discardBatches(const Ballots& ballots, bool cancels);
  void onRejected(fault::GpuRoute route, const fault::AttemptDecision& decision);
  void updateLive(const fault::Votes& votes, engine::Group& group);
  void sayIfShared(const fault::Votes& votes) const;
  std::uint32_t size() const { return static_cast<std::uint32_t>(config_.rules.hosts.of.size()); }

  const Config config_;
  const Rank me_;
  const ContributorSet local_;
  const bool only_host_;
  const std::shared_ptr<HostLink> host_;
  NetworkLink network_;
  fault::VoteSchedule schedule_;
  ContributorSet live_;
  CallBuffers buffers_;
  // What the last votes have shown. A rank whose vote fails guesses that nothing has changed.
  std::optional<bool> worth_;
  bool stages_next_ = false;
  // The issuing thread reads these three.
  std::atomic<bool> lacks_kernels_{false};
  std::atomic<bool> wants_memory_{true};
  std::atomic<GpuBuffers::Layout> layout_;
  Reservation reservation_;
  std::deque<GpuBatch> batches_;  // the open ones, whose calls are the first in the device queue
};

}  // namespace papilio::pg
