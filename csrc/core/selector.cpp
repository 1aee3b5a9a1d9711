#include "core/selector.hpp"

#include <algorithm>
#include <bit>

#include "core/kinds.hpp"
#include "core/layout.hpp"

namespace papilio {

namespace {

constexpr std::uint64_t kMaxStrictDirectBytes = 256 << 10;
// Below this size a single reducer is about as fast, and needs no second processor.
constexpr std::uint64_t kMinPairwiseBytes = 64 << 10;

std::uint64_t tensorBytes(const RoundShape& shape) {
  return shape.numel * elementSize(shape.dtype);
}

// Such a sum is limited by memory bandwidth and not by arithmetic.
bool isPlainSum(const RoundShape& shape, float weight) {
  const bool adds = shape.op == ReduceOp::sum || shape.op == ReduceOp::avg;
  return shape.dtype == DType::float32 && adds && (weight == 1 || shape.strict);
}

// Up to one chunk, a second level or a kernel launch costs more time than it saves.
bool isLargeAverage(const RoundShape& shape) {
  return averages(shape) && tensorBytes(shape) > Layout::kSmallBytes;
}

Algorithm selectAlgorithm(const RoundShape& shape, bool on_device, const Topology& topology) {
  using enum Algorithm;
  const std::uint64_t bytes = tensorBytes(shape);
  if (shape.strict || bytes == 0)
    return bytes <= kMaxStrictDirectBytes ? strict_direct : strict_striped;
  // To clip, a reducer needs every contribution by itself and in host memory.
  if (!isLargeAverage(shape) || shape.clipped) return butterfly;
  if (on_device && topology.host_backend) return host_backend;
  const bool raw = topology.codec == Codec::raw && shape.codec == Codec::raw;
  const bool worth_kernels = topology.min_kernel_bytes != 0 && bytes >= topology.min_kernel_bytes;
  if (on_device && raw && worth_kernels) return gpu_butterfly;
  return topology.hierarchical ? hierarchical : butterfly;
}

}  // namespace

const char* name(Algorithm algorithm) {
  switch (algorithm) {
    case Algorithm::none: break;
    case Algorithm::butterfly: return "butterfly";
    case Algorithm::gpu_direct: return "gpu_direct";
    case Algorithm::hierarchical: return "hierarchical";
    case Algorithm::host_backend: return "host_backend";
    case Algorithm::strict_direct: return "strict_direct";
    case Algorithm::strict_striped: return "strict_striped";
    case Algorithm::fast_path: return "fast_path";
    case Algorithm::pairwise: return "pairwise";
    case Algorithm::gpu_butterfly: return "gpu_butterfly";
  }
  return "";
}

AllreducePlan selectAllreduce(const RoundShape& shape, bool on_device, const Topology& topology) {
  return {selectAlgorithm(shape, on_device, topology),
          on_device ? Algorithm::none : selectFastPath(shape, topology)};
}

Algorithm selectFastPath(const RoundShape& shape, const Topology& topology) {
  const bool coded = topology.codec != Codec::raw || shape.codec != Codec::raw;
  const bool compressed = averages(shape) && !shape.strict && coded;
  if (!topology.shared_memory || compressed || shape.clipped || topology.ranks < 2 ||
      topology.ranks > kMaxFastPathRanks) {
    return Algorithm::none;
  }
  const std::uint64_t bytes = tensorBytes(shape);
  if (topology.ranks == 2 && isPlainSum(shape, topology.weight) && bytes >= kMinPairwiseBytes &&
      bytes <= (shape.strict ? kMaxStrictPairwiseBytes : kMaxPairwiseBytes)) {
    return Algorithm::pairwise;
  }
  return bytes <= fastPathCapacity(topology.ranks) ? Algorithm::fast_path : Algorithm::none;
}

bool usesRelays(const RoundShape& shape) { return isLargeAverage(shape) && !shape.clipped; }

// Above this size the butterfly is faster, because it copies less. The last term keeps the shared
// memory of a group below 20 MiB.
std::uint64_t fastPathCapacity(std::uint32_t ranks) {
  return std::min({(64U << 10) * ranks * ranks, 1U << 20, (8U << 20) / std::bit_ceil(ranks)});
}

}  // namespace papilio
