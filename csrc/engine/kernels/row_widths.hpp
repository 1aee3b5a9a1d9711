// The instructions of the loops that sum float32 and take checksums at once, for x86-64.
#pragma once

#if defined(__x86_64__)

#include <immintrin.h>

#include <array>
#include <cstddef>

namespace papilio::engine {

// What differs with the size of the registers. Doubles go by halves: of a vector that is longer
// than a register, GCC builds the factors in memory, anew for each row.
struct HalfLines {
  using Floats = float __attribute__((vector_size(32)));
  using Lanes = long long __attribute__((vector_size(32)));

  [[gnu::target("avx2,vaes")]] static void absorb(Lanes& lanes, const Floats& value) {
    lanes = _mm256_aesenc_epi128(lanes, _mm256_castps_si256(value));
  }
  [[gnu::target("avx2")]] static void multiply(Floats& value, double factor) {
    const __m256d low = _mm256_cvtps_pd(_mm256_castps256_ps128(value)) * factor;
    const __m256d high = _mm256_cvtps_pd(_mm256_extractf128_ps(value, 1)) * factor;
    value = _mm256_set_m128(_mm256_cvtpd_ps(high), _mm256_cvtpd_ps(low));
  }
  [[gnu::target("avx2")]] static void storePast(std::byte* to, const Floats& value) {
    _mm256_stream_ps(reinterpret_cast<float*>(to), value);
  }
};

// Without VAES a round takes half a register.
struct Blocks : HalfLines {
  using Lanes = std::array<long long __attribute__((vector_size(16))), 2>;

  [[gnu::target("avx2,aes")]] static void absorb(Lanes& lanes, const Floats& value) {
    const __m256i bits = _mm256_castps_si256(value);
    lanes[0] = _mm_aesenc_si128(lanes[0], _mm256_castsi256_si128(bits));
    lanes[1] = _mm_aesenc_si128(lanes[1], _mm256_extracti128_si256(bits, 1));
  }
};

struct WholeLines {
  using Floats = float __attribute__((vector_size(64)));
  using Lanes = long long __attribute__((vector_size(64)));

  [[gnu::target("avx512f,vaes")]] static void absorb(Lanes& lanes, const Floats& value) {
    lanes = _mm512_aesenc_epi128(lanes, _mm512_castps_si512(value));
  }
  [[gnu::target("avx512f")]] static void multiply(Floats& value, double factor) {
    const __m256 upper = _mm256_castpd_ps(_mm512_extractf64x4_pd(_mm512_castps_pd(value), 1));
    const __m256 low = _mm512_cvtpd_ps(_mm512_cvtps_pd(_mm512_castps512_ps256(value)) * factor);
    const __m256 high = _mm512_cvtpd_ps(_mm512_cvtps_pd(upper) * factor);
    const __m512d both = _mm512_castps_pd(_mm512_castps256_ps512(low));
    value = _mm512_castpd_ps(_mm512_insertf64x4(both, _mm256_castps_pd(high), 1));
  }
  [[gnu::target("avx512f")]] static void storePast(std::byte* to, const Floats& value) {
    _mm512_stream_ps(reinterpret_cast<float*>(to), value);
  }
};

}  // namespace papilio::engine

#endif
