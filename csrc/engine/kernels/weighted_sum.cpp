#include "engine/kernels/weighted_sum.hpp"

#include <algorithm>
#include <cstring>

#include "engine/kernels/clones.hpp"

namespace papilio::engine {

namespace {

constexpr std::size_t kWordBytes = sizeof(std::int32_t);

PAPILIO_CLONES std::uint64_t dotOfWords(const std::byte* words, const std::int32_t* keys,
                                        std::size_t count) {
  std::uint64_t sum = 0;
  for (std::size_t i = 0; i < count; ++i) {
    std::int32_t word = 0;
    std::memcpy(&word, words + i * kWordBytes, kWordBytes);
    sum += static_cast<std::uint64_t>(std::int64_t{word} * keys[i]);
  }
  return sum;
}

}  // namespace

std::uint64_t weightedSum(std::span<const std::byte> bytes, std::size_t first,
                          std::span<const std::int32_t> columns,
                          std::span<const std::uint64_t> rows) {
  std::uint64_t sum = 0;
  std::byte padded[kWordBytes] = {};
  while (!bytes.empty()) {
    if (bytes.size() < kWordBytes) {
      std::ranges::copy(bytes, padded);
      bytes = padded;
    }
    const std::size_t column = first % columns.size();
    const std::size_t count = std::min(columns.size() - column, bytes.size() / kWordBytes);
    sum += rows[first / columns.size()] * dotOfWords(bytes.data(), &columns[column], count);
    bytes = bytes.subspan(count * kWordBytes);
    first += count;
  }
  return sum;
}

}  // namespace papilio::engine
