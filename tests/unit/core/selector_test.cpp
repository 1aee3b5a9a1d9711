#include "core/selector.hpp"

#include <gtest/gtest.h>

#include <vector>

namespace papilio {
namespace {

using enum Algorithm;

constexpr std::uint64_t kKiB = 1024, kMiB = 1024 * kKiB;
constexpr bool kCpu = false, kGpu = true;

RoundShape sum(std::uint64_t bytes, DType dtype = DType::float32, ReduceOp op = ReduceOp::sum) {
  RoundShape shape;
  shape.kind = OpKind::allreduce;
  shape.dtype = dtype;
  shape.op = op;
  shape.numel = bytes / elementSize(dtype);
  return shape;
}

RoundShape strict(std::uint64_t bytes) {
  RoundShape shape = sum(bytes);
  shape.strict = true;
  return shape;
}

Topology host(std::uint32_t ranks, Codec codec = Codec::raw, float weight = 1) {
  return {.ranks = ranks, .shared_memory = true, .codec = codec, .weight = weight};
}

TEST(Selector, FollowsTheTable) {
  const Topology network{.ranks = 4};
  const Topology hosts{.ranks = 4, .hierarchical = true};
  const Topology nccl{.ranks = 4, .hierarchical = true, .host_backend = true};
  const Topology kernels{.ranks = 4, .hierarchical = true, .min_kernel_bytes = kMiB};
  RoundShape coded = sum(kMiB);
  coded.codec = Codec::int8;
  RoundShape clipped = sum(kMiB, DType::float32, ReduceOp::avg);
  clipped.clipped = true;
  struct Row {
    RoundShape shape;
    bool on_device;
    Topology topology;
    Algorithm algorithm;
    Algorithm attempt;
  };
  const std::vector<Row> rows{
      {sum(4), kCpu, network, butterfly, none},
      {sum(25 * kMiB), kGpu, network, butterfly, none},
      {sum(0), kCpu, network, strict_direct, none},
      {strict(256 * kKiB), kCpu, network, strict_direct, none},
      {strict(256 * kKiB + 4), kCpu, network, strict_striped, none},
      {sum(64 * kKiB), kCpu, hosts, butterfly, none},
      {sum(64 * kKiB + 4), kCpu, hosts, hierarchical, none},
      {sum(kMiB), kGpu, hosts, hierarchical, none},
      {sum(kMiB, DType::int32), kCpu, hosts, butterfly, none},
      {sum(kMiB, DType::float32, ReduceOp::max), kCpu, hosts, butterfly, none},
      {sum(kMiB), kGpu, nccl, host_backend, none},
      {sum(kMiB), kCpu, nccl, hierarchical, none},
      {strict(kMiB), kGpu, nccl, strict_striped, none},
      {sum(kMiB), kGpu, {.ranks = 4, .host_backend = true}, host_backend, none},
      {sum(kMiB), kCpu, {.ranks = 4, .host_backend = true}, butterfly, none},
      {sum(kMiB), kGpu, kernels, gpu_butterfly, none},
      {sum(kMiB - 4), kGpu, kernels, hierarchical, none},
      {sum(kMiB), kCpu, kernels, hierarchical, none},
      {coded, kGpu, kernels, hierarchical, none},
      {clipped, kGpu, kernels, butterfly, none},
      {strict(kMiB), kGpu, kernels, strict_striped, none},
      {sum(kMiB, DType::int32), kGpu, kernels, butterfly, none},
      {sum(64 * kKiB), kGpu, {.ranks = 4, .min_kernel_bytes = 1}, butterfly, none},
      {sum(kMiB), kGpu, {.ranks = 4, .min_kernel_bytes = 1, .codec = Codec::int8}, butterfly, none},
      {sum(kMiB),
       kGpu,
       {.ranks = 4, .host_backend = true, .min_kernel_bytes = 1},
       host_backend,
       none},
      {sum(4), kCpu, host(1), butterfly, none},
      {sum(4), kGpu, host(4), butterfly, none},
      {sum(576 * kKiB), kCpu, host(3), butterfly, fast_path},
      {sum(576 * kKiB + 4), kCpu, host(3), butterfly, none},
      {sum(kMiB), kCpu, host(8), butterfly, fast_path},
      {sum(kMiB + 4), kCpu, host(8), butterfly, none},
      {sum(kMiB), kCpu, host(9), butterfly, none},
      {sum(128 * kKiB), kCpu, host(64), butterfly, fast_path},
      {sum(4), kCpu, host(65), butterfly, none},
      {sum(kKiB), kCpu, host(4, Codec::bf16), butterfly, none},
      {sum(kKiB, DType::int32), kCpu, host(4, Codec::bf16), butterfly, fast_path},
      {strict(kKiB), kCpu, host(4, Codec::bf16), strict_direct, fast_path},
      {sum(64 * kKiB - 4), kCpu, host(2), butterfly, fast_path},
      {sum(64 * kKiB), kCpu, host(2), butterfly, pairwise},
      {sum(256 * kMiB), kCpu, host(2), butterfly, pairwise},
      {sum(256 * kMiB + 4), kCpu, host(2), butterfly, none},
      {strict(16 * kMiB), kCpu, host(2), strict_striped, pairwise},
      {strict(16 * kMiB + 4), kCpu, host(2), strict_striped, none},
      {sum(kMiB), kCpu, host(2, Codec::raw, 0.3F), butterfly, none},
      {sum(kMiB, DType::int32), kCpu, host(2), butterfly, none},
      {sum(kMiB, DType::float32, ReduceOp::max), kCpu, host(2), butterfly, none},
      {sum(kMiB, DType::float32, ReduceOp::premul_sum), kCpu, host(2), butterfly, none},
  };
  for (const Row& row : rows) {
    const auto plan = selectAllreduce(row.shape, row.on_device, row.topology);
    EXPECT_STREQ(name(plan.algorithm), name(row.algorithm)) << "row " << &row - rows.data();
    EXPECT_STREQ(name(plan.attempt), name(row.attempt)) << "row " << &row - rows.data();
  }
}

TEST(Selector, NamesTheGpuAlgorithms) {
  EXPECT_STREQ(name(gpu_butterfly), "gpu_butterfly");
  EXPECT_STREQ(name(host_backend), "host_backend");
  EXPECT_STREQ(name(gpu_direct), "gpu_direct");
}

}  // namespace
}  // namespace papilio
