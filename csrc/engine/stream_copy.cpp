#include "engine/stream_copy.hpp"

#include <cstdint>
#include <cstring>

#include "core/ask_ahead.hpp"

#if defined(__SSE2__)
#include <emmintrin.h>
#endif

namespace papilio::engine {

#if defined(__SSE2__)

namespace {

constexpr std::ptrdiff_t kLine = 64;

// A processor takes a load for one of bytes that it has just stored when the last 12 bits of their
// addresses agree, and waits. Large tensors begin 64 bytes behind a page, blocks at one: upwards,
// each line would be read just after a store that looks like one to it. Downwards that store comes
// later.
bool looksStored(const std::byte* to, const std::byte* from) {
  constexpr std::uintptr_t kJustStored = 512;
  return (reinterpret_cast<std::uintptr_t>(to) - reinterpret_cast<std::uintptr_t>(from)) % 4096 <
         kJustStored;
}

// Past the caches, so that what lay there is not read first; or through them, where lines are asked
// for before it is their turn.
template <bool past_caches>
void copyLines(std::byte* to, const std::byte* from, std::size_t lines) {
  constexpr std::ptrdiff_t kAhead = 64;  // lines
  const auto put = [](__m128i* at, __m128i value) {
    past_caches ? _mm_stream_si128(at, value) : _mm_store_si128(at, value);
  };
  const bool down = looksStored(to, from);
  const std::ptrdiff_t step = down ? -kLine : kLine;
  std::ptrdiff_t at = down ? (static_cast<std::ptrdiff_t>(lines) - 1) * kLine : 0;
  for (; lines > 0; --lines, at += step) {
    if constexpr (!past_caches) {
      askToRead(from + at + kAhead * step);
      askToWrite(to + at + kAhead * step);
    }
    const auto* in = reinterpret_cast<const __m128i*>(from + at);
    auto* out = reinterpret_cast<__m128i*>(to + at);
    const __m128i a = _mm_loadu_si128(in);
    const __m128i b = _mm_loadu_si128(in + 1);
    const __m128i c = _mm_loadu_si128(in + 2);
    const __m128i d = _mm_loadu_si128(in + 3);
    put(out, a);
    put(out + 1, b);
    put(out + 2, c);
    put(out + 3, d);
  }
  if constexpr (past_caches) _mm_sfence();  // such stores are not in order with others
}

}  // namespace

// Of what is in the second-level cache, a Skylake server at 2 GHz copies 4.6 GB/s past the caches
// and 7.2 asking ahead. From Ice Lake on, the first with GFNI, it is the other way round. On an
// EPYC the former beat memcpy(); the latter was not tried there.
Store streamsBy(std::size_t bytes) {
  static const bool asks_ahead = __builtin_cpu_is("intel") && !__builtin_cpu_supports("gfni");
  return asks_ahead || bytes < kLeastStreamed ? Store::through : Store::past;
}

void streamCopy(std::byte* to, const std::byte* from, std::size_t bytes) {
  if (bytes < kLeastStreamed) return static_cast<void>(std::memcpy(to, from, bytes));
  const auto misaligned = reinterpret_cast<std::uintptr_t>(to) % kLine;
  const std::size_t head = (kLine - misaligned) % kLine;
  std::memcpy(to, from, head);
  const std::size_t lines = (bytes - head) / kLine;
  (streamsBy(bytes) == Store::past ? copyLines<true> : copyLines<false>)(to + head, from + head,
                                                                         lines);
  const std::size_t done = head + lines * kLine;
  std::memcpy(to + done, from + done, bytes - done);
}

#else

Store streamsBy(std::size_t) { return Store::through; }

void streamCopy(std::byte* to, const std::byte* from, std::size_t bytes) {
  std::memcpy(to, from, bytes);
}

#endif

void copyIntoTensor(std::byte* to, std::span<const std::byte> from, std::uint64_t whole) {
  if (whole >= kStreamedTensor) return streamCopy(to, from.data(), from.size());
  std::memcpy(to, from.data(), from.size());
}

}  // namespace papilio::engine
