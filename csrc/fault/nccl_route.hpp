// Decides whether one communicator of NCCL replaces the butterfly between the hosts
// (docs/adr/0060). That pays off if the hosts have a fast fabric which only NCCL can use. A fault
// then restarts NCCL on all hosts, so it must be clearly faster than the butterfly over TCP.
#pragma once

#include "fault/attempt_vote.hpp"

namespace papilio::fault {

// Whether all voters want that communicator.
bool spansHosts(const Votes& votes);
// The rules for that vote. If NCCL spans the hosts, they count as one.
GpuRules rulesOf(const Votes& votes, GpuRules rules);

// One rank's part. Ranks in different states converge, so a newcomer needs no history.
class NcclRouteTrial {
 public:
  // What the rank knows when it votes.
  struct Facts {
    bool is_possible = false;  // by the options, and because NCCL's starts have not kept failing
    bool is_needed = false;    // the user has asked for it, or the only alternative is staging
    bool has_card = false;
    std::uint32_t nccl_time = 0;  // see HostBallot
    std::uint32_t tcp_time = 0;
  };

  void describe(HostBallot& ballot, const Facts& facts);
  // The vote must be complete.
  void onVote(const Votes& votes, const AttemptPlan& plan);

 private:
  enum class Stage : std::uint8_t { untried, on_trial, chosen, rejected };
  Stage stage_ = Stage::untried;
  std::uint32_t tcp_time_ = 0;
};

}  // namespace papilio::fault
