#include "core/crc32c.hpp"

#include <array>
#include <cstring>

#if defined(__x86_64__)
#include <nmmintrin.h>
#elif defined(__aarch64__)
#include <arm_acle.h>
#include <sys/auxv.h>
#endif

namespace papilio {
namespace {

constexpr std::uint32_t kPolynomial = 0x82f63b78;  // Castagnoli, reflected

constexpr std::array<std::uint32_t, 256> makeCrcTable() {
  std::array<std::uint32_t, 256> table{};
  for (std::uint32_t i = 0; i < 256; ++i) {
    std::uint32_t crc = i;
    for (int bit = 0; bit < 8; ++bit) crc = (crc >> 1) ^ ((crc & 1) != 0 ? kPolynomial : 0);
    table[i] = crc;
  }
  return table;
}
constexpr auto kCrcTable = makeCrcTable();

std::uint32_t portable(const std::byte* data, std::size_t size, std::uint32_t state) {
  for (std::size_t i = 0; i < size; ++i) {
    state = kCrcTable[(state ^ static_cast<std::uint8_t>(data[i])) & 0xff] ^ (state >> 8);
  }
  return state;
}

#if defined(__x86_64__)

__attribute__((target("sse4.2"))) std::uint32_t hardware(const std::byte* data, std::size_t size,
                                                         std::uint32_t state) {
  std::uint64_t wide = state;
  for (; size >= 8; data += 8, size -= 8) {
    std::uint64_t word;
    std::memcpy(&word, data, sizeof word);
    wide = _mm_crc32_u64(wide, word);
  }
  auto out = static_cast<std::uint32_t>(wide);
  for (; size > 0; ++data, --size) out = _mm_crc32_u8(out, static_cast<std::uint8_t>(*data));
  return out;
}

bool hasCrcInstruction() {
  static const bool has = __builtin_cpu_supports("sse4.2") != 0;
  return has;
}

#elif defined(__aarch64__)

__attribute__((target("+crc"))) std::uint32_t hardware(const std::byte* data, std::size_t size,
                                                       std::uint32_t state) {
  for (; size >= 8; data += 8, size -= 8) {
    std::uint64_t word;
    std::memcpy(&word, data, sizeof word);
    state = __crc32cd(state, word);
  }
  for (; size > 0; ++data, --size) state = __crc32cb(state, static_cast<std::uint8_t>(*data));
  return state;
}

bool hasCrcInstruction() {
  static const bool has = (getauxval(AT_HWCAP) & HWCAP_CRC32) != 0;
  return has;
}

#endif

}  // namespace

std::uint32_t crc32c(std::span<const std::byte> bytes, std::uint32_t crc) {
#if defined(__x86_64__) || defined(__aarch64__)
  if (hasCrcInstruction()) return ~hardware(bytes.data(), bytes.size(), ~crc);
#endif
  return crc32cPortable(bytes, crc);
}

std::uint32_t crc32cPortable(std::span<const std::byte> bytes, std::uint32_t crc) {
  return ~portable(bytes.data(), bytes.size(), ~crc);
}

}  // namespace papilio
