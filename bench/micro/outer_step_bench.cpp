// The passes of a DiLoCo round beside memcpy, on arrays that no cache holds. items/s counts
// parameters.
#include <benchmark/benchmark.h>

#include <cstring>
#include <vector>

#include "engine/kernels/outer_step.hpp"

namespace papilio {
namespace {

constexpr std::uint64_t kParameters = 32 << 20;
using engine::OuterArrays;

void outerPass(benchmark::State& state, void (*pass)(const OuterArrays&)) {
  std::vector<float> memory(4 * kParameters);
  const auto array = [&](std::uint64_t index) {
    return reinterpret_cast<std::byte*>(&memory[index * kParameters]);
  };
  const OuterArrays arrays{DType::float32, DType::float32, kParameters, array(0),
                           array(1),       array(2),       array(3)};
  for (auto _ : state) {
    pass(arrays);
    benchmark::ClobberMemory();
  }
  state.SetItemsProcessed(state.iterations() * static_cast<std::int64_t>(kParameters));
}

void copyArray(const OuterArrays& a) { std::memcpy(a.buffer, a.base, a.numel * sizeof(float)); }
void progress(const OuterArrays& a) { benchmark::DoNotOptimize(engine::takeProgress(a)); }
void scale(const OuterArrays& a) { benchmark::DoNotOptimize(engine::scaleBuffer(a, 0.5)); }
void apply(const OuterArrays& a) {
  benchmark::DoNotOptimize(engine::applyMean(a, {true, 1, 0.5}, 0));
}

BENCHMARK_CAPTURE(outerPass, memcpy, copyArray);
BENCHMARK_CAPTURE(outerPass, takeProgress, progress);
BENCHMARK_CAPTURE(outerPass, scaleBuffer, scale);
BENCHMARK_CAPTURE(outerPass, applyMean, apply);

}  // namespace
}  // namespace papilio
