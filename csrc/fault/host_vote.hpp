// The rules by which the ranks of a host decide whether NCCL sums a tensor (docs/adr/0015). They
// depend only on ballots that all survivors have seen, so all survivors decide alike.
#pragma once

#include <cstdint>
#include <span>

#include "core/contributor_set.hpp"
#include "core/time.hpp"

namespace papilio::fault {

// Ballots are sent as they are. Every bit pattern is valid, and there is no padding.
struct HostBallot {
  Rank rank{};
  float weight = 1;
  // The rank's communicator, named by the number of the vote that started it; 0 if it has none.
  std::uint64_t communicator = 0;
  ContributorSet connected{};  // the ranks of that communicator
  ContributorSet banned{};
  std::uint32_t may_start = 0;
  // Before a sum, the communicator and the input are usable. After it, the rank has the sum.
  std::uint32_t yes = 0;
};

struct HostPlan {
  // Except with `sum`, the tensor is staged through host memory.
  enum class Step : std::uint8_t { sum, keep, start, close };
  Step step = Step::close;  // what to do with the communicator
  ContributorSet ranks{};   // the local ranks that voted
  double weight = 0;        // their total
};

HostPlan planHostSum(std::span<const HostBallot> ballots, const ContributorSet& local);

// A rank that aborts its kernel can leave wrong data with peers that see no error. A sum therefore
// counts only if every rank that took part confirms it.
bool confirmsHostSum(std::span<const HostBallot> ballots, const HostPlan& plan);

// Replaces a failed communicator at once, but pauses when failures repeat.
class RestartBackoff {
 public:
  void onFailure(Time now);
  bool allows(Time now) const { return !failed_ || now >= last_ + pause_; }

 private:
  bool failed_ = false;
  Time last_{};
  Duration pause_{};
};

}  // namespace papilio::fault
