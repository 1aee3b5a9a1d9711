// The rules of the two votes around an attempt to average a batch of tensors on the GPUs
// (docs/adr/0024). An attempt handles no faults. Unless the second vote accepts it, all ranks
// repeat its first call as an ordinary round.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "fault/host_vote.hpp"

namespace papilio::fault {

// How slices travel between the nodes.
enum class GpuRoute : std::uint8_t { tcp, rdma, direct };
const char* name(GpuRoute route);
constexpr std::uint8_t bitOf(GpuRoute route) {
  return static_cast<std::uint8_t>(1U << static_cast<unsigned>(route));
}

// The ranks of a host if they sum with NCCL, and otherwise a single rank.
struct Node {
  ContributorSet ranks;
  double weight = 0;
};
using Nodes = std::vector<Node>;  // in the order of their lowest ranks

// What the options of a group allow.
struct GpuRules {
  Hosts hosts;
  bool kernels = false;  // the slices may cross the network uncompressed and unencrypted
  // The ranks of a host may be separate nodes even if no host uses NCCL. That sends more across the
  // network than a staged round, which sums within each host first.
  bool flat = false;
};

// Returns no nodes if the call is better staged.
Nodes nodesOf(const Votes& votes, const GpuRules& rules);
// Covers the ranks but not their weights.
std::uint32_t digestOf(const Nodes& nodes);
// Whether the GPUs could take this call, now or once NCCL and the connections have started. An
// in-place round destroys the input of a CPU tensor, and so could not be repeated. A vote that has
// failed or lacks a live rank gives no answer, because that rank could not learn it.
enum class Worth : std::uint8_t { unknown, cpu_tensor, no, yes };
Worth worthOf(const Votes& votes, const GpuRules& rules, bool is_own_on_device = true);

struct AttemptPlan {
  enum class Network : std::uint8_t { keep, connect, close };
  Nodes nodes;
  Network network = Network::close;
  std::uint8_t offers = 0;  // the routes to test with `connect`
  bool competes = false;    // NCCL may replace them
  GpuRoute route = GpuRoute::tcp;
  std::size_t calls = 0;  // that the vote opens; 0 if there is no attempt

  ContributorSet members() const;
  double weight() const;
};

// The vote must be complete.
AttemptPlan planAttempt(const Votes& votes, const GpuRules& rules);

// Each call needs a copy on the device. Larger tensors overlap their own stripes well enough.
inline constexpr std::uint64_t kMostBatchElements = 32 << 20;

// Divides consecutive calls with these numbers of elements into batches, and returns the sizes of
// the first `most`. Omitting the last calls does not change the batches of the others.
std::vector<std::size_t> divideIntoBatches(std::span<const std::uint64_t> numels, std::size_t most);

struct AttemptDecision {
  bool accepted = false;
  bool route_is_corrupt = false;
  ContributorSet nccl_is_corrupt{};  // on the hosts of these ranks
};

AttemptDecision judgeAttempt(const Votes& votes, const AttemptPlan& plan, bool drops_nonfinite);

}  // namespace papilio::fault
