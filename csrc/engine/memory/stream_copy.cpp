#include "engine/memory/stream_copy.hpp"

#include <algorithm>
#include <cstdint>
#include <cstring>

#include "engine/memory/cpu_limits.hpp"

namespace papilio::engine {

// Of what is in the second-level cache, a Skylake server at 2 GHz copies 4.6 GB/s past the caches
// and 7.2 asking ahead. From Ice Lake on, the first with GFNI, it is the other way round. On an
// EPYC the former beat memcpy(); the latter was not tried there.
Store streamsBy([[maybe_unused]] std::size_t bytes) {
#if defined(__x86_64__)
  static const bool asks_ahead = __builtin_cpu_is("intel") && !__builtin_cpu_supports("gfni");
  if (!asks_ahead && bytes >= kLeastStreamed) return Store::past;
#endif
  return Store::through;
}

// By the loops of the checksum, which is made while they wait for memory.
void streamCopy(std::byte* to, const std::byte* from, std::size_t bytes) {
  if (bytes < kLeastStreamed || widestAes() == AesWidth::none) {
    return static_cast<void>(std::memcpy(to, from, bytes));
  }
  constexpr std::size_t kLine = 64;  // only whole ones go past the caches
  const std::size_t head = (kLine - reinterpret_cast<std::uintptr_t>(to) % kLine) % kLine;
  std::memcpy(to, from, head);
  copyWithChecksum(to + head, {from + head, bytes - head}, streamsBy(bytes));
}

std::size_t ranksPerProcessor(std::size_t ranks_of_host) {
  static const std::size_t processors = usableProcessors();
  return std::max<std::size_t>(ranks_of_host / processors, 1);
}

void copyIntoTensor(std::byte* to, std::span<const std::byte> from, std::uint64_t whole) {
  if (whole >= kStreamedTensor) return streamCopy(to, from.data(), from.size());
  std::memcpy(to, from.data(), from.size());
}

}  // namespace papilio::engine
