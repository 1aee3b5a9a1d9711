#include "engine/checked_rows.hpp"

#include "core/ask_ahead.hpp"
#include "engine/divisor.hpp"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace papilio::engine {

#if defined(__x86_64__)

namespace {

#define PAPILIO_ROWS __attribute__((target("avx2,aes")))

constexpr std::size_t kRow = RunningChecksum::kStep;
constexpr std::size_t kEights = kRow / sizeof(__m256);
// Never beyond the end: what lies there may be in use by another rank.
constexpr std::uint64_t kRowsAhead = 2048;  // bytes

// The lanes of several checksums outnumber the registers, so they stay in the first-level cache.
PAPILIO_ROWS inline void absorb(std::byte* lanes, const __m256 (&row)[kEights]) {
  auto* lane = reinterpret_cast<__m128i*>(lanes);
#pragma GCC unroll 4
  for (const __m256 eight : row) {
    const __m256i bits = _mm256_castps_si256(eight);
    lane[0] = _mm_aesenc_si128(lane[0], _mm256_castsi256_si128(bits));
    lane[1] = _mm_aesenc_si128(lane[1], _mm256_extracti128_si256(bits, 1));
    lane += 2;
  }
}

PAPILIO_ROWS inline void load(const RowInput& input, std::uint64_t at, bool more, bool checks,
                              __m256 (&row)[kEights]) {
  const std::byte* from = input.data + at;
  if (more) askToRead(from + kRowsAhead), askToRead(from + kRowsAhead + kRow / 2);
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kEights; ++k) {
    row[k] = _mm256_loadu_ps(reinterpret_cast<const float*>(from) + 8 * k);
  }
  if (checks && input.seen != nullptr) absorb(input.seen->lanes(), row);
}

PAPILIO_ROWS inline __m256 scaled(__m256 eight, double factor) {
  if (factor == 1) return eight;
  const __m256d low = _mm256_cvtps_pd(_mm256_castps256_ps128(eight)) * factor;
  const __m256d high = _mm256_cvtps_pd(_mm256_extractf128_ps(eight, 1)) * factor;
  return _mm256_set_m128(_mm256_cvtpd_ps(high), _mm256_cvtpd_ps(low));
}

// The divider works beside the checksums, so here it is the faster way.
PAPILIO_ROWS inline __m256 scaled(__m256 eight, Divisor divisor) { return eight / divisor.by; }

// Not inlined: no arithmetic may move past the look at what the processor has noted.
template <class Scale>
[[gnu::noinline]] PAPILIO_ROWS bool sumRows(std::span<const RowInput> inputs, bool checks,
                                            std::uint64_t bytes, Scale scale,
                                            RunningChecksum& result, std::byte* out,
                                            std::byte* near) {
  std::byte* const cached = near != nullptr ? near : out;
  __m256 odd = _mm256_setzero_ps();  // x * 0 is zero but for a NaN or an infinity
  for (std::uint64_t at = 0; at < bytes; at += kRow) {
    const bool more = at + kRowsAhead < bytes;
    __m256 sum[kEights], row[kEights];
    load(inputs[0], at, more, checks, sum);
    for (const RowInput& input : inputs.subspan(1)) {
      load(input, at, more, checks, row);
#pragma GCC unroll 4
      for (std::size_t k = 0; k < kEights; ++k) sum[k] += row[k];
    }
    if (more) askToWrite(cached + at + kRowsAhead), askToWrite(cached + at + kRowsAhead + kRow / 2);
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kEights; ++k) {
      sum[k] = scaled(sum[k], scale);
      odd = _mm256_or_ps(odd, sum[k] * 0);
      _mm256_storeu_ps(reinterpret_cast<float*>(cached + at) + 8 * k, sum[k]);
      if (near != nullptr) _mm256_stream_ps(reinterpret_cast<float*>(out + at) + 8 * k, sum[k]);
    }
    absorb(result.lanes(), sum);
  }
  if (near != nullptr) _mm_sfence();  // such stores are not in order with others
  return _mm256_movemask_ps(_mm256_cmp_ps(odd, odd, _CMP_UNORD_Q)) != 0;
}

}  // namespace

bool sumsCheckedRows() {
  static const bool has = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("aes");
  return has;
}

bool sumCheckedRows(std::span<const RowInput> inputs, std::uint64_t bytes, Factor factor,
                    RunningChecksum& result, std::byte* out, std::byte* near) {
  if (factor.one()) return sumRows(inputs, true, bytes, 1.0, result, out, near);
  const Divisor divisor = divisorOf(factor);
  const bool divides = divisor.by != 0;
  if (divides) {
    const RunningChecksum before = result;
    const Noted noted;
    const bool found = sumRows(inputs, true, bytes, divisor, result, out, near);
    if (!noted.any()) return found;
    result = before;  // once more; the inputs have been checked
  }
  return sumRows(inputs, !divides, bytes, factor.times / factor.over, result, out, near);
}

#else

bool sumsCheckedRows() { return false; }
bool sumCheckedRows(std::span<const RowInput>, std::uint64_t, Factor, RunningChecksum&, std::byte*,
                    std::byte*) {
  return false;
}

#endif

}  // namespace papilio::engine
