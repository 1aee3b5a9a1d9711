// Reduce kernels beside memcpy of the same amount of memory traffic, in the same run: the reduction
// of n inputs reads n * bytes and writes bytes, so bytes/s counts (n + 1) * bytes; memcpy counts 2.
#include <benchmark/benchmark.h>

#include <cstdlib>
#include <cstring>
#include <memory>
#include <random>
#include <vector>

#include "engine/kernels/checked_sum.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio {
namespace {

using Buffer = std::vector<std::byte>;

Buffer values(DType dtype, std::uint64_t numel, unsigned seed) {
  Buffer out(numel * elementSize(dtype));
  std::mt19937 random(seed);
  if (dtype == DType::float32) {
    for (std::uint64_t i = 0; i < numel; ++i) {
      const auto value = static_cast<float>(random() % 64);
      std::memcpy(out.data() + i * 4, &value, 4);
    }
    return out;
  }
  if (dtype == DType::float64) {
    for (std::uint64_t i = 0; i < numel; ++i) {
      const auto value = static_cast<double>(random() % 64);
      std::memcpy(out.data() + i * 8, &value, 8);
    }
    return out;
  }
  // 16-bit floats: a byte pattern that is finite in both formats.
  for (auto& byte : out) byte = static_cast<std::byte>(0x3C);
  return out;
}

struct Inputs {
  Inputs(DType dtype, std::int64_t bytes, std::int64_t n)
      : numel(static_cast<std::uint64_t>(bytes) / elementSize(dtype)) {
    for (std::int64_t k = 0; k < n; ++k) {
      buffers.push_back(values(dtype, numel, static_cast<unsigned>(k)));
    }
    out.resize(static_cast<std::size_t>(bytes));
  }
  std::uint64_t numel;
  std::vector<Buffer> buffers;
  Buffer out;
};

void memcpyReference(benchmark::State& state) {
  Buffer from(static_cast<std::size_t>(state.range(0)), std::byte{1}), to(from.size());
  for (auto _ : state) {
    std::memcpy(to.data(), from.data(), from.size());
    benchmark::ClobberMemory();
  }
  state.SetBytesProcessed(state.iterations() * 2 * state.range(0));
}
BENCHMARK(memcpyReference)->Arg(64 << 10)->Arg(256 << 10)->Arg(16 << 20);

// Four contributions, three of which are to be checked, and the checksum of the sum: one after the
// other, or in one pass. Many chunks, so that they come from memory.
void checkAndSum(benchmark::State& state, bool at_once) {
  constexpr std::size_t kChunk = 256 << 10, kChunks = 64, kRanks = 4;
  const Inputs data(DType::float32, kChunk * kChunks, kRanks);
  Buffer out(kChunk * kChunks);
  const engine::Factor mean{1.0, kRanks};
  for (auto _ : state) {
    for (std::size_t at = 0; at < out.size(); at += kChunk) {
      std::vector<engine::CodedInput> inputs;
      std::vector<engine::Unchecked> unchecked;
      for (std::size_t k = 0; k < kRanks; ++k) {
        inputs.push_back({data.buffers[k].data() + at, 1.0F, k != 0});
        if (k != 0 && at_once) unchecked.push_back({k});
        if (k != 0 && !at_once) benchmark::DoNotOptimize(checksum({inputs[k].data, kChunk}));
      }
      benchmark::DoNotOptimize(engine::reduceChecked(DType::float32, inputs, kChunk / 4, mean,
                                                     unchecked, {out.data() + at}, nullptr));
    }
  }
  state.SetBytesProcessed(state.iterations() * static_cast<std::int64_t>(out.size()));
}
BENCHMARK_CAPTURE(checkAndSum, in_turn, false)->Unit(benchmark::kMicrosecond);
BENCHMARK_CAPTURE(checkAndSum, at_once, true)->Unit(benchmark::kMicrosecond);

// Results into a tensor, which begins so many bytes behind a page.
void streamCopy(benchmark::State& state) {
  constexpr std::size_t kChunk = 256 << 10, kChunks = 64, kPage = 4096;
  const std::unique_ptr<std::byte, decltype(&std::free)> memory(
      static_cast<std::byte*>(std::aligned_alloc(kPage, (kChunks + 3) * kChunk)), std::free);
  std::memset(memory.get(), 1, (kChunks + 3) * kChunk);
  std::byte* tensor = memory.get() + 2 * kChunk + state.range(0);
  std::size_t chunk = 0;
  for (auto _ : state) {
    engine::streamCopy(tensor + chunk * kChunk, memory.get() + chunk % 2 * kChunk, kChunk);
    chunk = (chunk + 1) % kChunks;
  }
  state.SetBytesProcessed(state.iterations() * 2 * std::int64_t{kChunk});
}
BENCHMARK(streamCopy)->ArgName("offset")->Arg(0)->Arg(64)->Arg(4032);

void reduceWeighted(benchmark::State& state, DType dtype, double factor) {
  Inputs inputs(dtype, state.range(0), state.range(1));
  std::vector<engine::ReduceInput> views;
  for (const auto& buffer : inputs.buffers) views.push_back({buffer.data(), 1.0F});
  for (auto _ : state) {
    engine::reduceWeighted(dtype, views, inputs.numel, factor, inputs.out.data());
    benchmark::ClobberMemory();
  }
  state.SetBytesProcessed(state.iterations() * state.range(0) * (state.range(1) + 1));
}
void chunksByPeers(benchmark::internal::Benchmark* bench) {
  bench->ArgNames({"bytes", "inputs"});
  for (const int inputs : {2, 4, 8}) bench->Args({256 << 10, inputs});
  bench->Args({16 << 20, 4});
}
BENCHMARK_CAPTURE(reduceWeighted, float32_sum, DType::float32, 1.0)->Apply(chunksByPeers);
BENCHMARK_CAPTURE(reduceWeighted, float32_avg, DType::float32, 0.25)->Apply(chunksByPeers);
BENCHMARK_CAPTURE(reduceWeighted, float64_sum, DType::float64, 1.0)->Apply(chunksByPeers);
BENCHMARK_CAPTURE(reduceWeighted, bfloat16_sum, DType::bfloat16, 1.0)->Apply(chunksByPeers);
BENCHMARK_CAPTURE(reduceWeighted, float16_sum, DType::float16, 1.0)->Apply(chunksByPeers);

void reduceStrict(benchmark::State& state, DType dtype, ReduceOp op) {
  Inputs inputs(dtype, state.range(0), state.range(1));
  std::vector<const std::byte*> views;
  for (const auto& buffer : inputs.buffers) views.push_back(buffer.data());
  for (auto _ : state) {
    engine::reduceStrict(dtype, op, views, inputs.numel, 1.0, inputs.out.data());
    benchmark::ClobberMemory();
  }
  state.SetBytesProcessed(state.iterations() * state.range(0) * (state.range(1) + 1));
}
BENCHMARK_CAPTURE(reduceStrict, float32_max, DType::float32, ReduceOp::max)
    ->ArgNames({"bytes", "inputs"})
    ->Args({256 << 10, 4});
BENCHMARK_CAPTURE(reduceStrict, int32_sum, DType::int32, ReduceOp::sum)
    ->ArgNames({"bytes", "inputs"})
    ->Args({256 << 10, 4});

void hasNonFinite(benchmark::State& state, DType dtype) {
  Inputs inputs(dtype, state.range(0), 1);
  for (auto _ : state) {
    benchmark::DoNotOptimize(engine::hasNonFinite(dtype, inputs.buffers[0].data(), inputs.numel));
  }
  state.SetBytesProcessed(state.iterations() * state.range(0));
}
BENCHMARK_CAPTURE(hasNonFinite, float32, DType::float32)->Arg(256 << 10);
BENCHMARK_CAPTURE(hasNonFinite, bfloat16, DType::bfloat16)->Arg(256 << 10);

}  // namespace
}  // namespace papilio
