// The rules of sums that NCCL runs in place before the ranks have voted on them (docs/adr/0060).
// Each vote commits the calls that all ranks have finished, and so covers whatever finished during
// the previous one.
//
// The launched calls are always the oldest uncommitted ones. If the oldest call is staged, a rank
// aborts NCCL and restores all that it has launched, and no launch follows until a vote allows it.
#pragma once

#include <deque>
#include <set>
#include <span>

#include "fault/attempt_vote.hpp"

namespace papilio::fault {

struct RunVerdict {
  std::size_t committed = 0;
  bool proceeds = false;  // without a commit: the oldest call may begin or continue
  bool corrupt = false;   // without a commit: the ranks have different results for it
};

// The vote must be complete.
RunVerdict judgeRun(const Votes& votes, const AttemptPlan& plan);

// One rank's uncommitted calls, in the order of issue.
class RunningVote {
 public:
  struct Finished {
    std::uint32_t checksum = 0;
    bool nonfinite = false;
  };

  void issue(std::uint32_t signature, bool can_launch);
  std::size_t launched() const { return launched_; }
  // Whether the call behind the launched ones needs no vote before its launch. NCCL does not define
  // mismatched calls, so a signature needs one unless its last call was committed.
  bool allowsNext() const;
  bool hasRoom() const { return launched_ < kMaxOpenCalls; }
  void onLaunch() { ++launched_; }

  // `finished` must have been read before any abort of this rank has begun.
  void describe(HostBallot& ballot, std::span<const Finished> finished) const;
  void onVerdict(const RunVerdict& verdict);
  // Whether a vote has let the oldest call proceed.
  bool isOpened() const { return is_opened_; }
  // The oldest call takes another path. Returns the number of calls to restore.
  std::size_t onStaged();

 private:
  struct Call {
    std::uint32_t signature;
    bool can_launch;
  };

  std::deque<Call> calls_;
  std::size_t launched_ = 0;
  std::set<std::uint32_t> known_;
  bool is_running_ = false;  // the last call was committed
  bool is_opened_ = false;
};

}  // namespace papilio::fault
