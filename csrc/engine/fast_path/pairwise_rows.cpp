#include "engine/fast_path/pairwise_rows.hpp"

#include <algorithm>
#include <array>
#include <cstring>

#include "core/ask_ahead.hpp"
#include "core/crc32c.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/kernels/row_widths.hpp"

namespace papilio::engine {

namespace {

Traded tradeInPasses(const Trade& job) {
  Traded out;
  std::memcpy(job.saved, job.own, job.bytes);
  out.came = copyWithChecksum(job.own, {job.slot, job.bytes});
  const std::array<ReduceInput, 2> both{{{job.saved, 1.0F}, {job.own, 1.0F}}};
  reduceWeighted(DType::float32, both, job.bytes / sizeof(float), job.factor, job.own);
  out.result = checksum({job.own, job.bytes});
  out.posted = copyWithChecksum(job.slot, job.next);
  return out;
}

#if defined(__x86_64__)

// The loop of checked_rows.cpp has branches in each row, and lanes for any number of inputs. Here,
// its instructions would take longer than the cache accesses.
template <class Width, bool posts>
Traded tradeRows(const Trade job) {
  using Floats = typename Width::Floats;
  using Lanes = typename Width::Lanes;
  constexpr std::size_t kStep = RunningChecksum::kStep;
  constexpr std::size_t kParts = kStep / sizeof(Floats);
  constexpr std::size_t kSlotAhead = 1024, kTensorAhead = 2048;  // bytes
  const std::byte* const next = job.next.data();
  Lanes came[kParts]{}, result[kParts]{}, posted[kParts]{};
  for (std::size_t row = 0; row < job.bytes; row += kStep) {
    // Never beyond the end: the other rank may be at work there.
    std::byte* const ahead = job.slot + std::min(row + kSlotAhead, job.bytes - kStep);
    if constexpr (posts) {
      askToWrite(ahead), askToWrite(ahead + kStep / 2);
      askToRead(next + row + kTensorAhead), askToRead(next + row + kTensorAhead + kStep / 2);
    } else {
      askToRead(ahead), askToRead(ahead + kStep / 2);
    }
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kParts; ++k) {
      const std::size_t at = row + k * sizeof(Floats);
      Floats own, other;
      std::memcpy(&own, job.own + at, sizeof own);
      std::memcpy(&other, job.slot + at, sizeof other);
      std::memcpy(job.saved + at, &own, sizeof own);
      Width::absorb(came[k], other);
      own = (own + other) * job.factor;
      if constexpr (posts) {
        std::memcpy(&other, next + at, sizeof other);
        std::memcpy(job.slot + at, &other, sizeof other);
        Width::absorb(posted[k], other);
      }
      std::memcpy(job.own + at, &own, sizeof own);
      Width::absorb(result[k], own);
    }
  }
  Lanes all[3][kParts];  // a copy, so that the others need no address
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kParts; ++k) {
    all[0][k] = came[k], all[1][k] = result[k], all[2][k] = posted[k];
  }
  const auto end = [&](int which) { return crc32c(std::as_bytes(std::span(all[which]))); };
  return {end(0), end(1), posts ? end(2) : 0};
}

[[gnu::flatten, gnu::target("avx2,aes")]] Traded tradeBlocks(const Trade& job) {
  return job.next.empty() ? tradeRows<Blocks, false>(job) : tradeRows<Blocks, true>(job);
}

[[gnu::flatten, gnu::target("avx2,vaes")]] Traded tradeHalfLines(const Trade& job) {
  return job.next.empty() ? tradeRows<HalfLines, false>(job) : tradeRows<HalfLines, true>(job);
}

#endif

}  // namespace

Traded trade(const Trade& job, [[maybe_unused]] AesWidth width) {
#if defined(__x86_64__)
  const bool even = job.next.empty() || job.next.size() == job.bytes;
  if (width != AesWidth::none && even && job.bytes % RunningChecksum::kStep == 0) {
    return width >= AesWidth::half_lines ? tradeHalfLines(job) : tradeBlocks(job);
  }
#endif
  return tradeInPasses(job);
}

}  // namespace papilio::engine
