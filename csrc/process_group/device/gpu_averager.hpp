// Holds the votes on the large averages of device tensors, in the order that fault::VoteOrder
// gives. A vote commits calls of one of three paths: running sums within one communicator, batches
// of slices between hosts, or a relayed average. A call that none commits is staged through host
// memory. It runs on the device thread, or while that is idle.
#pragma once

#include <atomic>
#include <optional>

#include "fault/vote_order.hpp"
#include "process_group/device/running_sums.hpp"
#include "process_group/device/slice_batches.hpp"

namespace papilio::pg {

class GpuAverager {
 public:
  struct Config {
    HostLink::Config host;
    NetworkLink::Config network;
    bool uses_nccl;  // within the hosts
    bool may_span;   // NCCL may be the route between them
    fault::GpuRules rules;
    fault::GroupOptions options;
  };
  // It takes over the communicator of the group's previous view, if there is one.
  GpuAverager(Config config, const GpuAverager* previous);

  // The issuing thread calls these two, because they take the interpreter lock, allocate memory and
  // launch the sum. `beside_forwarded`: another group of the process forwards calls to NCCL.
  static std::shared_ptr<GpuCall> prepare(const std::shared_ptr<GpuAverager>& averager,
                                          const at::Tensor& tensor, const RoundShape& shape,
                                          bool beside_forwarded);
  void issue(const std::shared_ptr<GpuCall>& call) { running_.issue(call); }
  bool skipsVote() { return order_.skips(); }
  // Returns the end of the all-reduce, or nothing if its request is to be staged and submitted.
  std::optional<engine::Completion> run(const GpuTurn& turn);
  void shutdown();

 private:
  using Step = fault::VoteOrder::Step;
  // What a vote has decided. The plan is empty unless the vote is complete.
  struct Decision {
    fault::Votes votes;
    fault::AttemptPlan plan;
    fault::RunVerdict verdict;
  };

  std::uint32_t identify(c10::Device device);
  std::shared_ptr<CallMemory> reserveMemory(const at::Tensor& tensor, const GpuCall& call);
  bool relays(const GpuCall& call) const;
  fault::GpuRules rulesFor(const GpuCall& call) const;
  fault::AttemptPlan planFor(const fault::Votes& votes, const GpuCall& call) const;
  fault::HostBallot describe(const GpuCall& call);
  bool isHindered(const GpuTurn& turn);

  Step average(const GpuTurn& turn);
  Step open(const GpuTurn& turn);
  Step close(const GpuTurn& turn);
  Step closeBatch(const GpuTurn& turn);
  Step relay(const GpuTurn& turn);
  Decision vote(const GpuTurn& turn, bool is_closing);
  // Returns the next step of the call.
  Step onOpening(const GpuTurn& turn, const fault::Votes& votes, std::size_t committed);
  void onRejected(fault::GpuRoute route, const fault::AttemptDecision& decision);
  RunningSums::Terms termsOf(const fault::Votes& votes, const fault::AttemptPlan& plan) const;
  void updateLive(const fault::Votes& votes, engine::Group& group);
  void sayWhyStaged(const fault::Votes& votes, const GpuCall& call) const;
  std::uint32_t size() const { return static_cast<std::uint32_t>(config_.rules.hosts.of.size()); }

  const Config config_;
  const Rank me_;
  const ContributorSet local_;
  const bool only_host_;
  const std::shared_ptr<HostLink> host_;
  NetworkLink network_;
  fault::VoteOrder order_;
  fault::NcclRouteTrial trial_;
  ContributorSet live_;
  CallBuffers buffers_;
  RunningSums running_{config_.options, size()};
  SliceBatches batches_{config_.options, size(), *host_, network_};
  bool stages_next_ = false;
  // The issuing thread reads these.
  std::atomic<bool> lacks_kernels_{false};
  std::atomic<bool> spans_hosts_{false};  // in the last opening vote
  std::atomic<bool> wants_memory_{true};
  std::atomic<GpuBuffers::Layout> layout_;
  std::atomic<std::uint64_t> identified_{0};  // the index of the last GPU, and its number
};

}  // namespace papilio::pg
