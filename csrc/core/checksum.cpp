#include "core/checksum.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "core/ask_ahead.hpp"
#include "core/crc32c.hpp"

#if defined(__x86_64__)
#include <cpuid.h>
#include <immintrin.h>
#endif

namespace papilio {
namespace {

constexpr std::size_t kLanes = 8;
constexpr std::size_t kRow = kLanes * 16;  // bytes
static_assert(kRow == RunningChecksum::kStep);
using Lanes = std::array<std::byte, kRow>;

constexpr std::uint8_t timesTwo(std::uint8_t value) {  // in GF(2^8) modulo x^8 + x^4 + x^3 + x + 1
  return static_cast<std::uint8_t>((value << 1) ^ ((value & 0x80) != 0 ? 0x1b : 0));
}

// What a byte of row 0 adds to its column after SubBytes and MixColumns, row 0 lowest.
constexpr std::array<std::uint32_t, 256> makeTable() {
  std::array<std::uint32_t, 256> table{};
  std::uint8_t value = 1, inverse = 1;
  do {  // through all powers of 3, and of its inverse 0xf6
    value = static_cast<std::uint8_t>(value ^ timesTwo(value));
    inverse ^= static_cast<std::uint8_t>(inverse << 1);
    inverse ^= static_cast<std::uint8_t>(inverse << 2);
    inverse ^= static_cast<std::uint8_t>(inverse << 4);
    if ((inverse & 0x80) != 0) inverse ^= 0x09;
    std::uint8_t s = 0x63;
    for (int turn = 0; turn < 5; ++turn) s ^= std::rotl(inverse, turn);
    table[value] = s;
  } while (value != 1);
  table[0] = 0x63;
  for (auto& entry : table) {
    const auto s = static_cast<std::uint8_t>(entry);
    const std::uint32_t twice = timesTwo(s);
    entry = twice | std::uint32_t{s} << 8 | std::uint32_t{s} << 16 | (twice ^ s) << 24;
  }
  return table;
}
constexpr auto kTable = makeTable();

void absorb(std::byte* lane, const std::byte* data) {
  std::array<std::uint32_t, 4> in, key, out;  // columns
  std::memcpy(in.data(), lane, sizeof in);
  std::memcpy(key.data(), data, sizeof key);
  for (std::size_t column = 0; column < 4; ++column) {
    out[column] = key[column];
    for (std::size_t row = 0; row < 4; ++row) {
      const std::uint32_t byte = in[(column + row) % 4] >> (8 * row) & 0xff;
      out[column] ^= std::rotl(kTable[byte], static_cast<int>(8 * row));
    }
  }
  std::memcpy(lane, out.data(), sizeof out);
}

enum class Copy : std::uint8_t { none, through, past };

void portable(const std::byte* data, std::size_t size, std::byte* to, Lanes& lanes) {
  if (to != nullptr) std::memcpy(to, data, size);
  for (; size != 0; size -= kRow, data += kRow) {
    for (std::size_t at = 0; at < kRow; at += 16) absorb(lanes.data() + at, data + at);
  }
}

#if defined(__x86_64__)

// How far ahead of the loads and the stores lines are asked for. Never beyond the end: what lies
// there may belong to another rank, which would have to fetch it back.
constexpr std::size_t kLoadAhead = 4096;
constexpr std::size_t kStoreAhead = 2048;

template <Copy copy>
void askAhead(const std::byte* data, std::byte* to, std::size_t left) {
  for (std::size_t line = 0; line < kRow; line += 64) {
    if (left > kLoadAhead) askToRead(data + kLoadAhead + line);
    if (copy == Copy::through && left > kStoreAhead) askToWrite(to + kStoreAhead + line);
  }
}

// A round takes four cycles, and up to two begin in each.
template <Copy copy>
__attribute__((target("aes"))) void rows(const std::byte* data, std::size_t size, std::byte* to,
                                         Lanes& lanes) {
  __m128i state[kLanes];
  std::memcpy(state, lanes.data(), kRow);
  for (; size != 0; size -= kRow, data += kRow) {
    askAhead<copy>(data, to, size);
#pragma GCC unroll 8
    for (std::size_t k = 0; k < kLanes; ++k) {
      const __m128i value = _mm_loadu_si128(reinterpret_cast<const __m128i*>(data) + k);
      auto* out = reinterpret_cast<__m128i*>(to) + k;
      if constexpr (copy == Copy::through) _mm_storeu_si128(out, value);
      if constexpr (copy == Copy::past) _mm_stream_si128(out, value);
      state[k] = _mm_aesenc_si128(state[k], value);
    }
    if constexpr (copy != Copy::none) to += kRow;
  }
  std::memcpy(lanes.data(), state, kRow);
}

// As rows<Copy::through>. A line has to be fetched before it is overwritten anyway, so to save it
// takes little more.
template <Store saved>
__attribute__((target("aes"))) void replaceRows(const std::byte* data, std::size_t size,
                                                std::byte* to, std::byte* before, Lanes& lanes) {
  __m128i state[kLanes];
  std::memcpy(state, lanes.data(), kRow);
  for (std::size_t at = 0; at < size; at += kRow) {
    for (std::size_t line = at + kStoreAhead; line < std::min(size, at + kStoreAhead + kRow);
         line += 64) {
      askToRead(data + line);
      askToWrite(to + line);
      if constexpr (saved == Store::through) askToWrite(before + line);
    }
#pragma GCC unroll 8
    for (std::size_t k = 0; k < kLanes; ++k) {
      const __m128i value = _mm_loadu_si128(reinterpret_cast<const __m128i*>(data + at) + k);
      auto* out = reinterpret_cast<__m128i*>(to + at) + k;
      auto* kept = reinterpret_cast<__m128i*>(before + at) + k;
      if constexpr (saved == Store::through) _mm_storeu_si128(kept, _mm_loadu_si128(out));
      if constexpr (saved == Store::past) _mm_stream_si128(kept, _mm_loadu_si128(out));
      _mm_storeu_si128(out, value);
      state[k] = _mm_aesenc_si128(state[k], value);
    }
  }
  if constexpr (saved == Store::past) _mm_sfence();  // such stores are not in order with others
  std::memcpy(lanes.data(), state, kRow);
}

// Does a copy begin up to a line behind its source, as the last 12 bits of addresses have it? Then
// a processor takes each load for one of what was stored just before, and waits. Large tensors
// begin 64 bytes behind a page, what is copied into them at one.
bool trails(const std::byte* to, const std::byte* from) {
  const auto behind = reinterpret_cast<std::uintptr_t>(to) - reinterpret_cast<std::uintptr_t>(from);
  return behind % 4096 - 1 < 64;
}

// As rows<Copy::past>, but each line is loaded before the one in front of it is stored.
__attribute__((target("aes"))) void rowsAhead(const std::byte* data, std::size_t size,
                                              std::byte* to, Lanes& lanes) {
  constexpr std::size_t kLine = kLanes / 2;  // lanes
  __m128i state[kLanes], first[kLine], second[kLine];
  std::memcpy(state, lanes.data(), kRow);
  const auto load = [](__m128i* line, const std::byte* from) {
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kLine; ++k) {
      line[k] = _mm_loadu_si128(reinterpret_cast<const __m128i*>(from) + k);
    }
    asm volatile("" ::: "memory");  // the compiler keeps that order
  };
  const auto store = [&](const __m128i* line, std::size_t lane) __attribute__((target("aes"))) {
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kLine; ++k) {
      _mm_stream_si128(reinterpret_cast<__m128i*>(to) + lane + k, line[k]);
      state[lane + k] = _mm_aesenc_si128(state[lane + k], line[k]);
    }
    asm volatile("" ::: "memory");
  };
  load(first, data);
  for (; size != 0; size -= kRow, to += kRow) {
    if (size > kLoadAhead) {
      askToRead(data + kLoadAhead);
      askToRead(data + kLoadAhead + kRow / 2);
    }
    load(second, data + kRow / 2);
    store(first, 0);
    data += kRow;
    if (size != kRow) load(first, data);
    store(second, kLine);
  }
  std::memcpy(lanes.data(), state, kRow);
}

// With registers of 32 bytes: half the instructions, so twice as many lines are on their way at a
// time. A row is loaded before the one in front of it is stored, which serves a copy that trails
// too.
template <Copy copy>
__attribute__((target("avx2,vaes"))) void wideRows(const std::byte* data, std::size_t size,
                                                   std::byte* to, Lanes& lanes) {
  constexpr std::size_t kPairs = kLanes / 2;
  __m256i state[kPairs], next[kPairs];
  const auto* in = reinterpret_cast<const __m256i*>(data);
  auto* out = reinterpret_cast<__m256i*>(to);
  auto* kept = reinterpret_cast<__m256i*>(lanes.data());
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kPairs; ++k) {
    state[k] = _mm256_loadu_si256(kept + k);
    next[k] = _mm256_loadu_si256(in + k);
  }
  for (; size != 0; size -= kRow) {
    if (copy != Copy::past) askAhead<copy>(data, to, size);
    data += kRow;
    if constexpr (copy == Copy::through) to += kRow;
    if (size != kRow) in += kPairs;
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kPairs; ++k) {
      const __m256i value = next[k];
      next[k] = _mm256_loadu_si256(in + k);
      if constexpr (copy == Copy::through) _mm256_storeu_si256(out++, value);
      if constexpr (copy == Copy::past) _mm256_stream_si256(out++, value);
      state[k] = _mm256_aesenc_epi128(state[k], value);
    }
  }
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kPairs; ++k) _mm256_storeu_si256(kept + k, state[k]);
}

bool hasWideAes() {
  static const bool has = [] {
    unsigned a = 0, b = 0, c = 0, d = 0;
    return __builtin_cpu_supports("avx2") && __get_cpuid_count(7, 0, &a, &b, &c, &d) != 0 &&
           (c & bit_VAES) != 0;
  }();
  return has;
}

void withInstruction(const std::byte* data, std::size_t size, std::byte* to, Lanes& lanes) {
  if (hasWideAes()) {
    return (to == nullptr ? wideRows<Copy::none> : wideRows<Copy::through>)(data, size, to, lanes);
  }
  (to == nullptr ? rows<Copy::none> : rows<Copy::through>)(data, size, to, lanes);
}

bool hasInstruction() {
  static const bool has = __builtin_cpu_supports("aes") != 0;
  return has;
}

#endif

// Whole rows of `data` into the lanes, copied on the way unless `to` is null.
using Absorb = void (*)(const std::byte* data, std::size_t size, std::byte* to, Lanes& lanes);

Absorb fastest() {
#if defined(__x86_64__)
  if (hasInstruction()) return withInstruction;
#endif
  return portable;
}

std::uint32_t sum(Absorb absorb, std::span<const std::byte> bytes, std::byte* to,
                  std::uint32_t crc) {
  const std::size_t whole = bytes.size() / kRow * kRow;
  if (whole != 0) {
    Lanes lanes{};
    absorb(bytes.data(), whole, to, lanes);
    crc = crc32c(lanes, crc);
  }
  const auto rest = bytes.subspan(whole);
  if (to != nullptr && !rest.empty()) std::memcpy(to + whole, rest.data(), rest.size());
  return crc32c(rest, crc);
}

}  // namespace

std::uint32_t checksum(std::span<const std::byte> bytes, std::uint32_t before) {
  return sum(fastest(), bytes, nullptr, before);
}

std::uint32_t copyWithChecksum(std::byte* to, std::span<const std::byte> from, Store how) {
  if (how == Store::through) return sum(fastest(), from, to, 0);
  return RunningChecksum().copyEnd(to, from, how);
}

std::uint32_t replaceWithChecksum(std::byte* to, std::span<const std::byte> from, std::byte* before,
                                  [[maybe_unused]] Store saved) {
  std::size_t done = 0;
  Lanes lanes{};
#if defined(__x86_64__)
  if (hasInstruction()) {
    done = from.size() / kRow * kRow;
    // A line that two rows share goes to memory in halves, which takes several times as long.
    const bool past = saved == Store::past && reinterpret_cast<std::uintptr_t>(before) % 64 == 0;
    const auto replace = past ? replaceRows<Store::past> : replaceRows<Store::through>;
    replace(from.data(), done, to, before, lanes);
  }
#endif
  std::copy(to + done, to + from.size(), before + done);
  return sum(fastest(), from.subspan(done), to + done, done != 0 ? crc32c(lanes) : 0);
}

void RunningChecksum::add(std::span<const std::byte> steps) {
  if (steps.empty()) return;
  fastest()(steps.data(), steps.size(), nullptr, lanes_);
  any_ = true;
}

void RunningChecksum::copy(std::byte* to, std::span<const std::byte> steps, Store how) {
  if (steps.empty()) return;
  any_ = true;
#if defined(__x86_64__)
  const bool aligned = reinterpret_cast<std::uintptr_t>(to) % 16 == 0;
  if (how == Store::past && aligned && hasInstruction()) {
    past_ = true;
    const bool wide = hasWideAes() && reinterpret_cast<std::uintptr_t>(to) % 32 == 0;
    const auto copy = wide                       ? wideRows<Copy::past>
                      : trails(to, steps.data()) ? rowsAhead
                                                 : rows<Copy::past>;
    return copy(steps.data(), steps.size(), to, lanes_);
  }
#endif
  fastest()(steps.data(), steps.size(), to, lanes_);
}

std::uint32_t RunningChecksum::end(std::span<const std::byte> rest) {
#if defined(__x86_64__)
  if (past_) _mm_sfence();  // such stores are not in order with others
#endif
  const std::size_t whole = rest.size() / kStep * kStep;
  add(rest.first(whole));
  return crc32c(rest.subspan(whole), any_ ? crc32c(lanes_) : 0);
}

std::uint32_t RunningChecksum::copyEnd(std::byte* to, std::span<const std::byte> rest, Store how) {
  const std::size_t whole = rest.size() / kStep * kStep;
  copy(to, rest.first(whole), how);
  const auto last = rest.subspan(whole);
  if (!last.empty()) std::memcpy(to + whole, last.data(), last.size());
  return end(last);
}

std::uint32_t checksumPortable(std::span<const std::byte> bytes, std::uint32_t before) {
  return sum(portable, bytes, nullptr, before);
}

}  // namespace papilio
