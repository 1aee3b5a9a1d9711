// Copies that another processor reads, as between two ranks of a host: half a MiB into one of two
// blocks that the other has read before. `copy_us` and `read_us` are medians of either side's part.
// `line_ns`, what one line takes from one processor to the other, tells what the copies depend on:
// some 20 ns within a core, over 100 between distant ones. A virtual machine may have both in turn.
#include <benchmark/benchmark.h>
#include <sched.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <span>
#include <thread>
#include <vector>

#include "core/checksum.hpp"

namespace papilio {
namespace {

using Clock = std::chrono::steady_clock;
constexpr std::size_t kBytes = 512 << 10;
struct alignas(4096) Block {  // like those of the pool
  std::array<std::byte, kBytes> bytes;
};

void stayOn(int processor) {
  cpu_set_t set;
  CPU_ZERO(&set);
  CPU_SET(processor, &set);
  sched_setaffinity(0, sizeof set, &set);
}

template <class Act>
double microseconds(Act act) {
  const auto begin = Clock::now();
  act();
  return std::chrono::duration<double, std::micro>(Clock::now() - begin).count();
}

double median(std::vector<double> values) {
  const auto middle = values.begin() + static_cast<std::ptrdiff_t>(values.size() / 2);
  std::nth_element(values.begin(), middle, values.end());
  return *middle;
}

// Two threads, each on a processor of its own, take turns: mine(k), then theirs(k).
template <class Mine, class Theirs>
void takeTurns(int rounds, Mine mine, Theirs theirs) {
  std::atomic<int> turn{0};
  std::thread other([&] {
    stayOn(1);
    for (int k = 0; k < rounds; ++k) {
      while (turn.load() != 2 * k + 1) {
      }
      theirs(k);
      turn = 2 * k + 2;
    }
  });
  for (int k = 0; k < rounds; ++k) {
    mine(k);
    turn = 2 * k + 1;
    while (turn.load() != 2 * k + 2) {
    }
  }
  other.join();
}

void copyForAnother(benchmark::State& state, Store how) {
  if (std::thread::hardware_concurrency() < 2) return state.SkipWithError("one processor");
  cpu_set_t before;
  sched_getaffinity(0, sizeof before, &before);
  stayOn(0);
  std::vector<Block> blocks(3);
  const std::span from(blocks[2].bytes);
  constexpr int kTurns = 20, kLines = 20'000;
  std::vector<double> copies, reads;
  for (auto _ : state) {
    takeTurns(
        kTurns,
        [&](int k) {
          copies.push_back(microseconds([&] {
            RunningChecksum sum;
            sum.copy(blocks[k % 2].bytes.data(), from, how);
            benchmark::DoNotOptimize(sum.end({}));
          }));
        },
        [&](int k) {
          reads.push_back(
              microseconds([&] { benchmark::DoNotOptimize(checksum(blocks[k % 2].bytes)); }));
        });
  }
  const double lines = microseconds([] { takeTurns(kLines, [](int) {}, [](int) {}); });
  state.counters["copy_us"] = median(copies);
  state.counters["read_us"] = median(reads);
  state.counters["line_ns"] = lines * 1e3 / (2 * kLines);
  sched_setaffinity(0, sizeof before, &before);
}
BENCHMARK_CAPTURE(copyForAnother, through, Store::through)->Unit(benchmark::kMicrosecond);
BENCHMARK_CAPTURE(copyForAnother, past, Store::past)->Unit(benchmark::kMicrosecond);

// What else the limits of StagedCopy::ruleFor() have to tell apart: blocks that the caches still
// hold when they are written again, and blocks that they do not. The argument is how many MiB take
// turns; `times` is the median of what StagedCopy compares, through the caches / past them.
void copyAgain(benchmark::State& state) {
  constexpr std::size_t kPart = 16 << 10, kEvery = 8;
  // An odd number, so that each is compared in turn.
  std::vector<Block> blocks((static_cast<std::size_t>(state.range(0)) << 20) / kBytes + 1);
  const std::vector<Block> source(1);
  const std::span from(source[0].bytes);
  std::vector<double> times;
  std::size_t copies = 0;
  const auto next = [&] { return blocks[copies++ % blocks.size()].bytes.data(); };
  for (auto _ : state) {
    std::byte* to = next();
    RunningChecksum sum;
    benchmark::DoNotOptimize(checksum(from.first(2 * kPart)));
    const double past = microseconds([&] { sum.copy(to, from.first(kPart), Store::past); });
    const double through =
        microseconds([&] { sum.copy(to + kPart, from.subspan(kPart, kPart), Store::through); });
    times.push_back(through / past);
    benchmark::DoNotOptimize(sum.copyEnd(to + 2 * kPart, from.subspan(2 * kPart), Store::through));
    while (copies % kEvery != 0) benchmark::DoNotOptimize(copyWithChecksum(next(), from));
  }
  state.counters["times"] = median(times);
}
BENCHMARK(copyAgain)->RangeMultiplier(4)->Range(1, 256)->Unit(benchmark::kMicrosecond);

}  // namespace
}  // namespace papilio
