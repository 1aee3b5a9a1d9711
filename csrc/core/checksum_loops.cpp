#include "core/checksum_loops.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstring>

#include "core/ask_ahead.hpp"

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <arm_neon.h>
#endif

namespace papilio::detail {
namespace {

constexpr std::size_t kLanes = 8;
constexpr std::size_t kRow = kLanes * 16;  // bytes
static_assert(kRow == RunningChecksum::kStep);
constexpr std::size_t kChecksumBlock = RunningChecksum::kChecksumBlock;
constexpr std::size_t kSets = RunningChecksum::kSets;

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

void portable(const Pass& pass, std::size_t size, std::byte* lanes) {
  if (pass.before != nullptr) std::memcpy(pass.before, pass.to, size);
  if (pass.to != nullptr) std::memcpy(pass.to, pass.from, size);
  const std::byte* data = pass.to != nullptr ? pass.to : pass.from;
  for (std::size_t at = 0; at < size; at += 16) absorb(lanes + at % kRow, data + at);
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
__attribute__((target("aes"))) void rows(const Pass& pass, std::size_t size, std::byte* lanes) {
  const std::byte* data = pass.from;
  std::byte* to = pass.to;
  const std::size_t beyond = pass.size - size;
  __m128i state[kLanes];
  std::memcpy(state, lanes, kRow);
  for (; size != 0; size -= kRow, data += kRow) {
    askAhead<copy>(data, to, size + beyond);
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
  std::memcpy(lanes, state, kRow);
}

// As rows<Copy::through>. A line has to be fetched before it is overwritten anyway, so to save it
// takes little more.
template <Store saved>
__attribute__((target("aes"))) void replaceRows(const Pass& pass, std::size_t size,
                                                std::byte* lanes) {
  const auto [data, all, to, before, how] = pass;
  __m128i state[kLanes];
  std::memcpy(state, lanes, kRow);
  for (std::size_t at = 0; at < size; at += kRow) {
    for (std::size_t line = at + kStoreAhead; line < std::min(all, at + kStoreAhead + kRow);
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
  std::memcpy(lanes, state, kRow);
}

// Does a copy begin up to a line behind its source, as the last 12 bits of addresses have it? Then
// a processor takes each load for one of what was stored just before, and waits. Large tensors
// begin 64 bytes behind a page, what is copied into them at one.
bool trails(const std::byte* to, const std::byte* from) {
  const auto behind = reinterpret_cast<std::uintptr_t>(to) - reinterpret_cast<std::uintptr_t>(from);
  return behind % 4096 - 1 < 64;
}

// As rows<Copy::past>, but each line is loaded before the one in front of it is stored.
__attribute__((target("aes"))) void rowsAhead(const Pass& pass, std::size_t size,
                                              std::byte* lanes) {
  const std::byte* data = pass.from;
  std::byte* to = pass.to;
  const std::size_t beyond = pass.size - size;
  constexpr std::size_t kLine = kLanes / 2;  // lanes
  __m128i state[kLanes], first[kLine], second[kLine];
  std::memcpy(state, lanes, kRow);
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
    if (size + beyond > kLoadAhead) {
      askToRead(data + kLoadAhead);
      askToRead(data + kLoadAhead + kRow / 2);
    }
    load(second, data + kRow / 2);
    store(first, 0);
    data += kRow;
    if (size != kRow) load(first, data);
    store(second, kLine);
  }
  std::memcpy(lanes, state, kRow);
}

// With registers of 32 bytes: half the instructions, so twice as many lines are on their way at a
// time. A row is loaded before the one in front of it is stored, which serves a copy that trails
// too.
template <Copy copy>
__attribute__((target("avx2,vaes"))) void wideRows(const Pass& pass, std::size_t size,
                                                   std::byte* lanes) {
  const std::byte* data = pass.from;
  std::byte* to = pass.to;
  const std::size_t beyond = pass.size - size;
  constexpr std::size_t kPairs = kLanes / 2;
  __m256i state[kPairs], next[kPairs];
  const auto* in = reinterpret_cast<const __m256i*>(data);
  auto* out = reinterpret_cast<__m256i*>(to);
  auto* kept = reinterpret_cast<__m256i*>(lanes);
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kPairs; ++k) {
    state[k] = _mm256_loadu_si256(kept + k);
    next[k] = _mm256_loadu_si256(in + k);
  }
  for (; size != 0; size -= kRow) {
    if (copy != Copy::past) askAhead<copy>(data, to, size + beyond);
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

// As wideRows, but other bytes are copied than checked. To ask ahead gains nothing on an EPYC.
template <Copy copy>
__attribute__((target("avx2,vaes"))) void rowsBeside(const std::byte* data, const Pass& pass,
                                                     std::size_t size, std::byte* lanes) {
  constexpr std::size_t kPairs = kLanes / 2;
  __m256i state[kPairs], next[kPairs];
  const auto* in = reinterpret_cast<const __m256i*>(pass.from);
  auto* out = reinterpret_cast<__m256i*>(pass.to);
  auto* kept = reinterpret_cast<__m256i*>(lanes);
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kPairs; ++k) {
    state[k] = _mm256_loadu_si256(kept + k);
    next[k] = _mm256_loadu_si256(in + k);
  }
  for (; size != 0; size -= kRow, data += kRow) {
    if (size != kRow) in += kPairs;
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kPairs; ++k) {
      const __m256i value = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(data) + k);
      state[k] = _mm256_aesenc_epi128(state[k], value);
    }
#pragma GCC unroll 4
    for (std::size_t k = 0; k < kPairs; ++k) {
      const __m256i value = next[k];
      next[k] = _mm256_loadu_si256(in + k);
      if constexpr (copy == Copy::through) _mm256_store_si256(out++, value);
      if constexpr (copy == Copy::past) _mm256_stream_si256(out++, value);
    }
  }
#pragma GCC unroll 4
  for (std::size_t k = 0; k < kPairs; ++k) _mm256_storeu_si256(kept + k, state[k]);
}

template <Copy copy>
__attribute__((target("avx512f"))) void putLine(std::byte* to, const __m512i& value) {
  if constexpr (copy == Copy::through) _mm512_storeu_si512(to, value);
  if constexpr (copy == Copy::past) _mm512_stream_si512(reinterpret_cast<__m512i*>(to), value);
}

// One stream leaves a processor waiting: it fetches ahead by itself, but only so far in each page.
// All rows are loaded before any is stored, as their places agree in the last 12 bits (trails()).
template <Copy copy, Copy saved>
__attribute__((target("avx512f,vaes"))) void blocks(const Pass pass, std::size_t bytes,
                                                    const std::array<std::byte*, kSets>& lanes) {
  constexpr std::size_t kLines = 2 * kSets, kAhead = 1024;
  const auto placeOf = [](std::size_t line) { return line / 2 * kChecksumBlock + line % 2 * 64; };
  const auto after = [](std::size_t at, std::size_t step) {
    return at + step +
           (at % kChecksumBlock + step < kChecksumBlock ? 0 : (kSets - 1) * kChecksumBlock);
  };
  __m512i state[kLines], value[kLines], old[kLines];
#pragma GCC unroll 8
  for (std::size_t k = 0; k < kLines; ++k) state[k] = _mm512_loadu_si512(lanes[k / 2] + k % 2 * 64);
  for (std::size_t at = 0; at < bytes; at = after(at, kRow)) {
    const std::size_t ahead = after(at, kAhead) < bytes ? after(at, kAhead) : at;
#pragma GCC unroll 8
    for (std::size_t k = 0; k < kLines; ++k) {
      if constexpr (copy != Copy::past) askToRead(pass.from + ahead + placeOf(k));
      if constexpr (copy == Copy::through) askToWrite(pass.to + ahead + placeOf(k));
      if constexpr (saved == Copy::through) askToWrite(pass.before + ahead + placeOf(k));
      value[k] = _mm512_loadu_si512(pass.from + at + placeOf(k));
      if constexpr (saved != Copy::none) old[k] = _mm512_loadu_si512(pass.to + at + placeOf(k));
    }
#pragma GCC unroll 8
    for (std::size_t k = 0; k < kLines; ++k) {
      if constexpr (saved != Copy::none) putLine<saved>(pass.before + at + placeOf(k), old[k]);
      if constexpr (copy != Copy::none) putLine<copy>(pass.to + at + placeOf(k), value[k]);
      state[k] = _mm512_aesenc_epi128(state[k], value[k]);
    }
  }
#pragma GCC unroll 8
  for (std::size_t k = 0; k < kLines; ++k) _mm512_storeu_si512(lanes[k / 2] + k % 2 * 64, state[k]);
}

// Only from a multiple of `alignment`. A line that two rows of replaceRows() share goes to memory
// in halves, which takes several times as long.
bool goesPast(const Pass& pass, std::size_t alignment) {
  const std::byte* place = pass.before != nullptr ? pass.before : pass.to;
  return pass.how == Store::past && reinterpret_cast<std::uintptr_t>(place) % alignment == 0;
}

auto loopFor(AesWidth width, const Pass& pass) {
  const bool wide = width >= AesWidth::half_lines;
  if (width == AesWidth::none) return portable;
  if (pass.to == nullptr) return wide ? wideRows<Copy::none> : rows<Copy::none>;
  if (pass.before != nullptr) {
    return goesPast(pass, 64) ? replaceRows<Store::past> : replaceRows<Store::through>;
  }
  if (!goesPast(pass, 16)) return wide ? wideRows<Copy::through> : rows<Copy::through>;
  if (wide && goesPast(pass, 32)) return wideRows<Copy::past>;
  return trails(pass.to, pass.from) ? rowsAhead : rows<Copy::past>;
}

auto blocksFor(const Pass& pass) {
  if (pass.to == nullptr) return blocks<Copy::none, Copy::none>;
  if (pass.before != nullptr) {
    return goesPast(pass, 64) ? blocks<Copy::through, Copy::past>
                              : blocks<Copy::through, Copy::through>;
  }
  return goesPast(pass, 64) ? blocks<Copy::past, Copy::none> : blocks<Copy::through, Copy::none>;
}

}  // namespace

void takeSteps(AesWidth width, const Pass& pass, std::size_t bytes, std::byte* lanes) {
  loopFor(width, pass)(pass, bytes, lanes);
}

std::size_t takeBlocks(AesWidth width, const Pass& pass,
                       const std::array<std::byte*, kSets>& lanes) {
  if (width != AesWidth::whole_lines) return 0;
  const std::size_t bytes = pass.size / (kSets * kChecksumBlock) * (kSets * kChecksumBlock);
  blocksFor(pass)(pass, bytes, lanes);
  return bytes;
}

std::size_t takeBeside(AesWidth width, const std::byte* data, const Pass& copy, std::size_t bytes,
                       std::byte* lanes) {
  if (width < AesWidth::half_lines || bytes == 0) return 0;
  const auto loop = copy.how == Store::past ? rowsBeside<Copy::past> : rowsBeside<Copy::through>;
  loop(data, copy, bytes, lanes);
  return bytes;
}

void finishStores() { _mm_sfence(); }

#else

#if defined(__aarch64__)

// Arm adds the key before a round and x86 after it. Each block is therefore the key of the next
// round here, and the last one is added at the end.
template <bool copies, bool saves>
__attribute__((target("+crypto"))) void rows(const Pass& pass, std::size_t size, std::byte* lanes) {
  const auto* from = reinterpret_cast<const std::uint8_t*>(pass.from);
  auto* to = reinterpret_cast<std::uint8_t*>(pass.to);
  auto* before = reinterpret_cast<std::uint8_t*>(pass.before);
  auto* kept = reinterpret_cast<std::uint8_t*>(lanes);
  uint8x16_t state[kLanes], block[kLanes];
#pragma GCC unroll 8
  for (std::size_t k = 0; k < kLanes; ++k) {
    state[k] = vld1q_u8(kept + 16 * k);
    block[k] = vdupq_n_u8(0);
  }
  for (std::size_t row = 0; row < size; row += kRow) {
#pragma GCC unroll 8
    for (std::size_t k = 0; k < kLanes; ++k) {
      const std::size_t at = row + 16 * k;
      state[k] = vaesmcq_u8(vaeseq_u8(state[k], block[k]));
      block[k] = vld1q_u8(from + at);
      if constexpr (saves) vst1q_u8(before + at, vld1q_u8(to + at));
      if constexpr (copies) vst1q_u8(to + at, block[k]);
    }
  }
#pragma GCC unroll 8
  for (std::size_t k = 0; k < kLanes; ++k) vst1q_u8(kept + 16 * k, veorq_u8(state[k], block[k]));
}

auto loopFor(AesWidth width, const Pass& pass) {
  if (width == AesWidth::none) return portable;
  if (pass.to == nullptr) return rows<false, false>;
  return pass.before != nullptr ? rows<true, true> : rows<true, false>;
}

#else

auto loopFor(AesWidth, const Pass&) { return portable; }

#endif

}  // namespace

void takeSteps(AesWidth width, const Pass& pass, std::size_t bytes, std::byte* lanes) {
  loopFor(width, pass)(pass, bytes, lanes);
}
std::size_t takeBlocks(AesWidth, const Pass&, const std::array<std::byte*, kSets>&) { return 0; }
std::size_t takeBeside(AesWidth, const std::byte*, const Pass&, std::size_t, std::byte*) {
  return 0;
}
void finishStores() {}

#endif

}  // namespace papilio::detail
