// All-reduce without torch and Python: engine and lanes between processes of this host. Time is
// from the first rank's call to the last rank's result; p50 and p99 are of all rounds, in
// microseconds.
//
// From 1 MiB on, limit_us is what the memory work alone would take, measured between the rounds:
//
//   limit = 2 (n - 1) / n * copies + sums
//
// n ranks; `copies`: all of them at once memcpy a tensor; `sums`: all of them at once sum n arrays
// of a shard's length. Each byte that another rank reduces is copied out of the tensor and, as a
// result, back into it. of_limit = limit / p50: 1 is as good as it gets without fewer copies.
#include <benchmark/benchmark.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <memory>
#include <numeric>
#include <stdexcept>

#include "perf/team.hpp"

namespace papilio::perf {
namespace {

constexpr std::uint32_t kWarm = 20;
constexpr std::uint64_t kSmall = 4 << 10;  // up to here they are measured back to back as well
constexpr std::uint64_t kLarge = 1 << 20;  // below, it is not memory that takes the time

// The nearest rank, in microseconds; sorts.
double percentile(std::vector<double>& seconds, double share) {
  std::sort(seconds.begin(), seconds.end());
  const auto at = std::ceil(share * static_cast<double>(seconds.size()));
  return seconds[static_cast<std::size_t>(std::max(at, 1.0)) - 1] * 1e6;
}

void append(std::vector<double>& all, const std::vector<double>& some) {
  all.insert(all.end(), some.begin(), some.end());
}

// As many as take about a tenth of a second.
std::uint32_t roundsOf(std::uint64_t bytes) {
  return static_cast<std::uint32_t>(
      std::clamp<std::uint64_t>((64 << 20) / std::max<std::uint64_t>(bytes, 1), 4, kMostRounds));
}

void allreduce(benchmark::State& state, const char* transport) {
  const auto ranks = static_cast<std::uint32_t>(state.range(0));
  const auto bytes = static_cast<std::uint64_t>(state.range(1));
  const std::uint32_t rounds = roundsOf(bytes);
  try {
    Team team(ranks, transport);
    team.allreduce(bytes / 4, std::min(kWarm, rounds));
    std::vector<double> all, turns, copies, sums;
    while (state.KeepRunningBatch(static_cast<std::int64_t>(rounds))) {
      const auto some = team.allreduce(bytes / 4, rounds);
      state.SetIterationTime(std::accumulate(some.begin(), some.end(), 0.0));
      append(all, some);
      if (bytes <= kSmall) append(turns, team.backToBack(bytes / 4, rounds / kTurn));
      if (bytes < kLarge) continue;
      append(copies, team.copies(bytes / 4, rounds));
      append(sums, team.sums(bytes / 4, rounds));
    }
    state.counters["p50_us"] = percentile(all, 0.5);
    state.counters["p99_us"] = percentile(all, 0.99);
    if (bytes <= kSmall) state.counters["back_to_back_us"] = percentile(turns, 0.5) / kTurn;
    if (bytes >= kLarge) {
      const double moved = 2 * (ranks - 1.0) / ranks;
      const double limit = moved * percentile(copies, 0.5) + percentile(sums, 0.5);
      state.counters["limit_us"] = limit;
      state.counters["of_limit"] = limit / state.counters["p50_us"];
    }
    state.SetBytesProcessed(state.iterations() * state.range(1));
  } catch (const std::runtime_error& error) {
    state.SkipWithError(error.what());
  }
}

// The same rounds with and without checksums of payloads, taking turns.
void checksums(benchmark::State& state) {
  const auto ranks = static_cast<std::uint32_t>(state.range(0));
  const auto bytes = static_cast<std::uint64_t>(state.range(1));
  const std::uint32_t rounds = roundsOf(bytes);
  try {
    Team checked(ranks, "auto"), unchecked(ranks, "auto", false);
    checked.allreduce(bytes / 4, std::min(kWarm, rounds));
    unchecked.allreduce(bytes / 4, std::min(kWarm, rounds));
    std::vector<double> with, without;
    while (state.KeepRunningBatch(static_cast<std::int64_t>(rounds))) {
      const auto some = checked.allreduce(bytes / 4, rounds);
      state.SetIterationTime(std::accumulate(some.begin(), some.end(), 0.0));
      append(with, some);
      append(without, unchecked.allreduce(bytes / 4, rounds));
    }
    const double much = percentile(with, 0.5), less = percentile(without, 0.5);
    state.counters["with_us"] = much;
    state.counters["without_us"] = less;
    state.counters["cost_us"] = much - less;
    state.counters["cost_percent"] = 100 * (much / less - 1);
  } catch (const std::runtime_error& error) {
    state.SkipWithError(error.what());
  }
}

BENCHMARK_CAPTURE(allreduce, auto, "auto") -> ArgNames({"ranks", "bytes"})
    -> ArgsProduct({{2, 4, 8}, {8, 4 << 10, 64 << 10, 256 << 10, 1 << 20, 64 << 20}})
        -> UseManualTime() -> Unit(benchmark::kMicrosecond);
BENCHMARK_CAPTURE(allreduce, ucx, "ucx")
    ->ArgNames({"ranks", "bytes"})
    ->ArgsProduct({{2, 4}, {8, 4 << 10, 64 << 10, 256 << 10, 1 << 20, 64 << 20}})
    ->UseManualTime()
    ->Unit(benchmark::kMicrosecond);
BENCHMARK(checksums)
    ->ArgNames({"ranks", "bytes"})
    ->ArgsProduct({{4}, {1 << 20, 64 << 20}})  // smaller ones always have them
    ->UseManualTime()
    ->Unit(benchmark::kMicrosecond);

}  // namespace
}  // namespace papilio::perf
