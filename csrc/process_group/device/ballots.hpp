// The votes by which the ranks agree on how to run one all-reduce. Each is a small all-reduce in
// which every rank fills its own slot. It is an ordinary fault-tolerant collective, so it waits for
// a late rank by the group's rules, and all survivors see the same ballots. Votes block the device
// thread, which keeps later collectives behind them.
#pragma once

#include <chrono>
#include <functional>
#include <vector>

#include "engine/engine.hpp"
#include "fault/host_vote.hpp"

namespace papilio::pg {

class Ballots {
 public:
  // Runs in the engine. It may present a successful vote as all-reduces in the report history.
  using Relabel =
      std::function<void(const fault::Votes&, fault::Report&, std::vector<fault::Report>& further)>;
  struct Terms {
    Rank me;
    std::uint32_t size;
    RoundShape shape;  // of the all-reduce
    Duration timeout;  // for the all-reduce with its votes
    bool expendable;
    std::function<void(Seq)> on_issued;
  };

  Ballots(engine::Group& group, Terms terms) : group_(group), terms_(std::move(terms)) {}

  // Returns no ballots after an error.
  fault::Votes exchange(fault::HostBallot mine, const Relabel& relabel = {});

  // Submits a collective between two votes and waits for it. Its end becomes last().
  const engine::Completion& run(engine::AllreduceRequest request);
  // Call it after a vote that the others may have accepted.
  void abortIfUnsure() const;

  engine::Group& group() const { return group_; }
  const engine::Completion& last() const { return last_; }
  // The ranks made different calls, so the all-reduce must end with last().
  bool mismatched() const;
  // After any other error the remaining collectives are still issued, because the peers count them,
  // but they get almost no time.
  Duration remaining() const;
  bool isOverdue() const { return Clock::now() - began_ > terms_.timeout; }
  void expire() { failed_ = true; }  // the caller has given up the call
  bool hasExpired() const { return isOverdue() || group_.aborted(); }

 private:
  using Clock = std::chrono::steady_clock;

  engine::Group& group_;
  const Terms terms_;
  const Clock::time_point began_ = Clock::now();
  engine::Completion last_;
  std::uint64_t votes_ = 0;
  bool failed_ = false;
};

}  // namespace papilio::pg
