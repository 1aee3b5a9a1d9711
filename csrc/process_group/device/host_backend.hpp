// Sums the device tensors of a host's ranks with another c10d backend, usually NCCL
// (docs/adr/0015). The ranks vote before and after each of its calls, and stage the tensor through
// host memory unless the votes are unanimous. It runs on the device thread, or while that is idle.
#pragma once

#include <optional>

#include "process_group/device/ballots.hpp"
#include "process_group/device/host_link.hpp"
#include "process_group/device/host_sum.hpp"

namespace papilio::pg {

class HostBackend {
 public:
  struct Config {
    HostLink::Config link;
    fault::Hosts hosts;
    fault::GroupOptions options;
  };
  // One large average.
  struct Call {
    Ballots& ballots;
    DeviceOp* op;  // null for a CPU tensor
    engine::AllreduceRequest& request;
    std::uint64_t gpu;  // from identify()
    bool recorded;      // the result must pass through host memory
  };
  explicit HostBackend(Config config);

  // Takes the interpreter lock, so the issuing thread calls it.
  std::uint64_t identify(c10::Device device) const;
  // Counts a call that needs no vote, and returns false if this one does.
  bool skipsVote();
  // Returns the end of the all-reduce, or nothing if its request is to be staged and submitted.
  std::optional<engine::Completion> run(const Call& call);
  void shutdown() { link_.shutdown(); }

 private:
  fault::HostBallot firstBallot(const Call& call, std::optional<HostSum>& sum, bool has_turn);
  bool confirm(const Call& call, const fault::HostPlan& plan, bool summed);
  std::optional<engine::Completion> betweenHosts(const Call& call, const fault::HostPlan& plan,
                                                 HostSum* sum);
  void abortIfUnsure(Ballots& ballots) const;
  void sayIfShared(const Ballots::Cast& cast) const;
  std::uint32_t size() const { return static_cast<std::uint32_t>(config_.hosts.of.size()); }

  const Config config_;
  const Rank me_;
  const ContributorSet local_;
  const bool only_host_;
  HostLink link_;
  fault::VoteSchedule schedule_;
  std::optional<bool> worth_;  // the outcome of the last vote
};

}  // namespace papilio::pg
