// Small all-gathers by which the ranks agree on how to run one all-reduce. They are ordinary
// fault-tolerant collectives, so they wait for a late rank by the group's rules, and all survivors
// see the same ballots. They block the device thread, which keeps later collectives behind them.
#pragma once

#include <chrono>
#include <functional>
#include <vector>

#include "engine/engine.hpp"
#include "fault/host_vote.hpp"

namespace papilio::pg {

class Ballots {
 public:
  using Cast = std::vector<fault::HostBallot>;
  // Runs in the engine. It may present a successful vote as the all-reduce in the report history.
  using Relabel = std::function<void(const Cast&, fault::Report&)>;
  struct Terms {
    Rank me;
    std::uint32_t size;
    RoundShape shape;  // of the all-reduce
    Duration timeout;  // for the all-reduce with its votes
    bool expendable;
    std::function<void(Seq)> on_issued;
  };

  Ballots(engine::Group& group, Terms terms) : group_(group), terms_(std::move(terms)) {}

  // Returns the ballots of the ranks that took part, or none after an error.
  Cast exchange(fault::HostBallot mine, const Relabel& relabel = {});

  // Submits a collective between two votes and waits for it. Its end becomes last().
  const engine::Completion& run(engine::AllreduceRequest request);

  engine::Group& group() const { return group_; }
  const engine::Completion& last() const { return last_; }
  // The ranks made different calls, so the all-reduce must end with last().
  bool mismatched() const;
  // After any other error the remaining collectives are still issued, because the peers count them,
  // but they get almost no time.
  Duration remaining() const;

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
