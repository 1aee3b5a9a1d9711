// Which instructions this processor has for checksums and for the loops that they are a part of.
#pragma once

#include <cstdint>

#if defined(__x86_64__)
#include <cpuid.h>
#elif defined(__aarch64__)
#include <sys/auxv.h>
#endif

namespace papilio {

// The widest registers that take rounds of AES: of 16 bytes, of 32 (AVX2), of 64 (AVX-512).
enum class AesWidth : std::uint8_t { none, blocks, half_lines, whole_lines };

inline AesWidth widestAes() {
#if defined(__x86_64__)
  static const AesWidth widest = [] {
    if (!__builtin_cpu_supports("aes")) return AesWidth::none;
    unsigned a = 0, b = 0, c = 0, d = 0;
    const bool wide = __get_cpuid_count(7, 0, &a, &b, &c, &d) != 0 && (c & bit_VAES) != 0;
    if (!wide || !__builtin_cpu_supports("avx2")) return AesWidth::blocks;
    return __builtin_cpu_supports("avx512f") ? AesWidth::whole_lines : AesWidth::half_lines;
  }();
  return widest;
#elif defined(__aarch64__)
  static const bool has_aes = (getauxval(AT_HWCAP) & HWCAP_AES) != 0;
  return has_aes ? AesWidth::blocks : AesWidth::none;
#else
  return AesWidth::none;
#endif
}

}  // namespace papilio
