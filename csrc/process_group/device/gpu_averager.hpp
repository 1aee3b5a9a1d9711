// Averages large device tensors on the GPUs (docs/adr/0024). A vote opens each batch of calls and a
// second one closes it. Unless both are unanimous, the first call is staged through host memory. It
// runs on the device thread, or while that is idle.
//
// A rank whose vote has timed out cannot know its outcome. Every call that is not averaged here
// therefore issues the same collectives, whatever the reason: two votes and the staged round.
#pragma once

#include <optional>

#include "process_group/device/ballots.hpp"
#include "process_group/device/gpu_call.hpp"
#include "process_group/device/host_link.hpp"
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
  explicit GpuAverager(Config config);

  // Takes the interpreter lock, so the issuing thread calls it.
  std::uint32_t identify(c10::Device device) const;
  // Counts a call that needs no vote, and returns false if this one does.
  bool skipsVote();
  // Returns the end of the all-reduce, or nothing if its request is to be staged and submitted.
  std::optional<engine::Completion> run(const Turn& turn);
  void shutdown();

 private:
  // What a batch holds from the ballot that offers it until its end.
  struct Reservation {
    NcclTurn nccl;
    NetworkLink::Slabs slabs;
  };
  struct Opened {
    fault::AttemptPlan plan;
    Seq vote;
    Reservation reservation;
  };

  bool relays(const GpuCall& call) const;
  fault::GpuRules rulesFor(const GpuCall& call) const;
  GpuCalls candidates(const Turn& turn) const;
  fault::HostBallot describe(const GpuCall& call);
  bool isHindered(const Turn& turn);
  void offer(const Turn& turn, const GpuCalls& calls, std::size_t first, fault::HostBallot& ballot,
             Reservation& reservation);
  // Returns the votes if they are complete.
  std::optional<fault::Votes> open(const Turn& turn, const fault::HostBallot& ballot);
  std::optional<engine::Completion> runRelayed(const Turn& turn);
  std::optional<engine::Completion> runBatch(const Turn& turn, Opened opened);
  void onRejected(const fault::AttemptPlan& plan, const fault::AttemptVerdict& verdict);
  void updateLive(const fault::Votes& votes, engine::Group& group);
  void sayIfShared(const fault::Votes& votes) const;
  std::uint32_t size() const { return static_cast<std::uint32_t>(config_.rules.hosts.of.size()); }

  const Config config_;
  const Rank me_;
  const ContributorSet local_;
  const bool only_host_;
  HostLink host_;
  NetworkLink network_;
  fault::VoteSchedule schedule_;
  ContributorSet live_;
  // What the last votes have shown. A rank whose vote fails guesses that nothing has changed.
  std::optional<bool> worth_;
  bool lacks_kernels_ = false;
  bool stages_next_ = false;
  std::optional<Opened> opened_;  // by the vote that has closed the previous batch
};

}  // namespace papilio::pg
