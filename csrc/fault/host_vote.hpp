// The ballots of the votes around an average of GPU tensors, and the rules by which the ranks of a
// host decide whether NCCL sums it (docs/adr/0015). The rules depend only on ballots that all
// survivors have seen, so all survivors decide alike.
#pragma once

#include <array>
#include <cstdint>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/layout.hpp"
#include "core/time.hpp"
#include "fault/host_share.hpp"

namespace papilio::fault {

inline constexpr std::size_t kMaxBatch = 4;
// One batch runs while the ranks vote on its predecessor.
inline constexpr std::size_t kOpenBatches = 2;
inline constexpr std::size_t kMaxOpenCalls = kOpenBatches * kMaxBatch;
inline constexpr std::size_t kGpuRoutes = 3;

// Names a communicator or a set of connections. It is zero if the rank has none.
struct Instance {
  std::uint32_t vote = 0;     // a digest of the vote that started it
  std::uint32_t members = 0;  // a digest
  bool operator==(const Instance&) const = default;
};

// How far a rank has come with NCCL as the route between the hosts; see NcclRouteTrial.
enum class NcclRoute : std::uint8_t { unavailable, untried, on_trial, chosen };

// Ballots are sent as they are. Every bit pattern is valid, and there is no padding. A rank that
// has not voted has a ballot of zeros.
struct HostBallot {
  std::uint8_t voted = 0;
  std::uint8_t on_device = 0;
  std::uint8_t ready = 0;  // how many of the next calls this rank has begun or can begin now
  std::uint8_t may_start_nccl = 0;
  std::uint8_t has_nccl = 0;       // the communicator has started, and has not been aborted
  std::uint8_t offers = 0;         // a bit for each route that this rank could connect now
  std::uint8_t lacks_kernels = 0;  // for good
  // The rank has finished the step before this vote. In a running vote, it counts finished calls.
  std::uint8_t confirms = 0;
  std::uint8_t lost = 0;       // a round has lost a part of this host's sum
  std::uint8_t nonfinite = 0;  // the result has NaN or Inf; in a running vote, a bit for each call
  // The durations of the routes' self-tests, in any common unit; 0 for a route that is unusable.
  std::array<std::uint16_t, kGpuRoutes> route_times{};
  float weight = 0;
  std::uint32_t live = 0;  // a digest of the ranks that this rank regards as live
  std::uint32_t gpu = 0;   // identifies the GPU of the tensor; 0 if this rank must not use NCCL
  NcclRoute nccl_route = NcclRoute::unavailable;
  std::array<std::uint8_t, 3> unused{};
  // What the self-tests took for a MiB of a tensor, in microseconds; 0 if that is unknown.
  std::uint32_t nccl_time = 0;
  std::uint32_t tcp_time = 0;
  Instance communicator{};
  Instance network{};
  std::array<std::uint32_t, kMaxOpenCalls> calls{};      // digests of the ready calls' shapes
  std::array<std::uint32_t, kMaxOpenCalls> checksums{};  // of the results in a running vote
  // What the kernels have found; see slices::Totals.
  std::uint64_t balance = 0;
  std::uint64_t result = 0;
  double drift = 0;
  double magnitude = 0;
};
static_assert(sizeof(HostBallot) * kMaxRanks <= Layout::kSmallBytes, "a vote is one chunk");

// By rank. It is empty if the vote has failed.
using Votes = std::vector<HostBallot>;

// Where the ranks of a view run. Ranks with equal numbers share a host.
struct Hosts {
  std::vector<std::uint32_t> of;
  ContributorSet absent{};
  ContributorSet with(Rank rank) const;
};

std::uint32_t digestOf(const ContributorSet& ranks);
ContributorSet votersOf(const Votes& votes);
// Whether all ranks have voted that any voter regards as live, and all have a device tensor. A live
// rank that has not voted has timed out or is banned, and expects a staged all-reduce to follow.
bool isComplete(const Votes& votes);

// Whether two of the `local` ranks have the same GPU, which NCCL refuses.
bool shareAGpu(const Votes& votes, const ContributorSet& local);
// Whether the voters among the `local` ranks can use NCCL, now or once it has started.
bool canUseNccl(const Votes& votes, const ContributorSet& local);

struct HostPlan {
  // Except with `sum`, the tensor is staged through host memory.
  enum class Step : std::uint8_t { sum, keep, start, close };
  Step step = Step::close;  // what to do with the communicator
  ContributorSet ranks{};   // the local ranks that voted
  double weight = 0;        // their total
};

// The vote must be complete.
HostPlan planHostSum(const Votes& votes, const ContributorSet& local);

// A rank that aborts its kernel can leave wrong data with peers that see no error. A step therefore
// counts only if every rank that took part confirms it.
bool allConfirm(const Votes& votes, const ContributorSet& ranks);

// Splits a host's sum among its ranks for an ordinary round. Each gets the shards that it reduces
// or relays, so that no data has to move between them.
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
