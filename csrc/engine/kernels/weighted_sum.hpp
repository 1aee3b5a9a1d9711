// The CPU's part of the checksum of a training state. A GPU computes the same sum with ordinary
// operators (papilio/_state/checksum.py).
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace papilio::engine {

// Reads `bytes` as signed 32-bit words, padded with zeros, and lays them out in a matrix from the
// position `first` on. Returns the sum of word * column key * row key, modulo 2^64.
std::uint64_t weightedSum(std::span<const std::byte> bytes, std::size_t first,
                          std::span<const std::int32_t> columns,
                          std::span<const std::uint64_t> rows);

}  // namespace papilio::engine
