// Chooses the algorithm of an all-reduce (csrc/core/README.md).
#pragma once

#include <cstdint>

#include "core/round_shape.hpp"

namespace papilio {

enum class Algorithm : std::uint8_t {
  none,
  butterfly,
  // gpu_butterfly or host_backend, with transfers between device buffers. It appears only in
  // reports.
  gpu_direct,
  hierarchical,  // the butterfly, with one partial sum per host and chunk
  // gpu_butterfly or an ordinary round, after another backend has summed within each host.
  host_backend,
  strict_direct,
  strict_striped,
  fast_path,      // engine/fast_path/fast_path.hpp
  pairwise,       // engine/fast_path/pairwise.hpp
  gpu_butterfly,  // CUDA kernels average between the hosts
};
const char* name(Algorithm algorithm);

// Where the ranks of a group run, and which algorithms its options allow. All ranks must select the
// same algorithm, so do not add rank-local state here.
struct Topology {
  std::uint32_t ranks = 1;
  bool shared_memory = false;  // between all ranks
  bool hierarchical = false;   // allowed, and one of several hosts has several ranks
  bool host_backend = false;   // NCCL sums within hosts
  // If this is not 0, kernels average raw device tensors of at least so many bytes, even without a
  // host backend.
  std::uint64_t min_kernel_bytes = 0;
  Codec codec = Codec::raw;
  // The weight may differ between ranks. It only affects the fast path, which is then cancelled.
  float weight = 1;
};

struct AllreducePlan {
  Algorithm algorithm = Algorithm::none;
  // A blocking call tries this first. Any rank can cancel it, and then all ranks run `algorithm`.
  Algorithm attempt = Algorithm::none;
};

// `shape.strict` says that the call must fail instead of continuing without a rank.
AllreducePlan selectAllreduce(const RoundShape& shape, bool on_device, const Topology& topology);
// The `attempt` for a tensor in host memory. Barriers and reduce() use the fast path too.
Algorithm selectFastPath(const RoundShape& shape, const Topology& topology);

// Whether a round of a hierarchical group sends partial sums.
bool usesRelays(const RoundShape& shape);

// The limits that size the memory of the fast paths.
inline constexpr std::uint32_t kMaxFastPathRanks = 64;
// The caller cannot be aborted during a pairwise exchange.
inline constexpr std::uint64_t kMaxPairwiseBytes = 256 << 20;
// A strict call saves the whole tensor, so that it can restore it after an error.
inline constexpr std::uint64_t kMaxStrictPairwiseBytes = 16 << 20;
std::uint64_t fastPathCapacity(std::uint32_t ranks);  // in bytes of a tensor

}  // namespace papilio
