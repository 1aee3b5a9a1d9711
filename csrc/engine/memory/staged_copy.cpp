#include "engine/memory/staged_copy.hpp"

#include <algorithm>

#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

namespace {

using Clock = std::chrono::steady_clock;

constexpr std::size_t kPart = 16 * 1024;  // of a comparison
constexpr std::size_t kLarge = 2 * kPart;
constexpr std::int32_t kMostLean = 6;

bool isAmd() {
#if defined(__x86_64__)
  return __builtin_cpu_is("amd");
#else
  return false;
#endif
}

}  // namespace

// After copies past the caches a line takes up to three times as long through them with no far
// processor at all: no reason to go on so. On an EPYC one that a far processor has takes four to
// six times as long in a stream, but less than three times among few copies.
//
// Where ranks take turns on a processor, others fill its caches before a reader has its turn. An
// EPYC's third level is fast, and may still hold the blocks of a stream, which are used again and
// again: their lines take little longer if it does, and about 2.5 times as long if not
// (`copyAgain` of bench/micro).
StagedCopy::Rule StagedCopy::ruleFor(std::size_t ranks_per_processor, Use use, bool amd) {
  const bool crowded = ranks_per_processor > 1;
  if (amd && use == Use::few) return {.from = 2, .large_ones = crowded};
  if (amd && crowded) return {.from = 2.5};
  return {.large_ones = crowded};
}

StagedCopy::StagedCopy(std::size_t ranks_per_processor, Use use)
    : rule_(ruleFor(ranks_per_processor, use, isAmd())),
      every_(use == Use::few ? 4 * kEvery : kEvery) {}

std::uint32_t StagedCopy::copy(std::byte* to, std::span<const std::byte> from,
                               IntermediateChecksums* intermediates) {
  RunningChecksum sum;
  sum.storeIntermediatesIn(intermediates);
  std::size_t done = 0;
  if (from.size() >= kLarge && copies_++ % every_ == 0) done = compare(to, from, sum);
  return sum.copyEnd(to + done, from.subspan(done), wayOf(from.size()));
}

Store StagedCopy::wayOf(std::size_t bytes) const {
  return rule_.large_ones && way_ == Store::through ? streamsBy(bytes) : way_;
}

std::size_t StagedCopy::compare(std::byte* to, std::span<const std::byte> from,
                                RunningChecksum& sum) {
  checksum(from.first(2 * kPart));  // or the time to fetch the source would hide the difference
  const auto begin = Clock::now();
  sum.copy(to, from.first(kPart), Store::past);
  const auto between = Clock::now();
  sum.copy(to + kPart, from.subspan(kPart, kPart), Store::through);
  learn(Clock::now() - between, between - begin);
  return 2 * kPart;
}

void StagedCopy::learn(std::chrono::nanoseconds through, std::chrono::nanoseconds past) {
  // A third of the readers far away is enough.
  lean_ = std::clamp(lean_ + (through > rule_.from * past ? 2 : -1), -kMostLean, kMostLean);
  if (lean_ == kMostLean) way_ = Store::past;
  if (lean_ == -kMostLean) way_ = Store::through;
}

}  // namespace papilio::engine
