// The rules by which the ranks of a host decide whether NCCL sums a tensor (docs/adr/0015). They
// depend only on ballots that all survivors have seen, so all survivors decide alike.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/layout.hpp"
#include "core/time.hpp"
#include "fault/host_share.hpp"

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
  // Identifies the GPU of the tensor. It is 0 if this rank must not use NCCL.
  std::uint64_t gpu = 0;
  std::uint32_t on_device = 0;
  // After the round between the hosts: a part of this host's sum is missing from the result.
  std::uint32_t lost = 0;
};

// Where the ranks of a view run. Ranks with equal numbers share a host.
struct Hosts {
  std::vector<std::uint32_t> of;
  ContributorSet absent{};
  ContributorSet with(Rank rank) const;
};

// Whether some host could use NCCL for this call, now or once it has started. An in-place round
// destroys the input of a CPU tensor, and so could not be repeated.
bool isWorthVoting(std::span<const HostBallot> ballots, const Hosts& hosts);
// Whether two of the `local` ranks have the same GPU, which NCCL refuses.
bool shareAGpu(std::span<const HostBallot> ballots, const ContributorSet& local);

// Decides which large averages begin with a vote. It counts them whatever their device, so ranks
// with CPU and GPU tensors issue the same collectives. Votes that were not worth it become rarer.
class VoteSchedule {
 public:
  bool due() const { return skips_ == 0; }
  void skip() { --skips_; }
  void onVote(bool worth);

 private:
  std::uint32_t skips_ = 0;
  std::uint32_t next_ = 0;  // the skips after the next such vote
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

// Splits a host's sum among its ranks. Each gets the shards that it reduces or relays, so that no
// data has to move between them.
HostShare sliceOfHostSum(const HostPlan& plan, Rank me, const Layout& layout, const Hosts& hosts);
// Whether every element of the result contains the sum of the planned ranks.
bool containsHostSum(const Report& report, const HostPlan& plan);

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
