// memcpy() to memory that nobody reads soon and that is in no cache. To memory that is read soon it
// is slower.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "core/checksum.hpp"

namespace papilio::engine {

// Less pushes nothing out of the caches that matters, and is copied by memcpy().
inline constexpr std::size_t kLeastStreamed = 64 * 1024;  // bytes

// Other threads see the bytes when they see what the caller does next. Any alignment; the two must
// not overlap.
void streamCopy(std::byte* to, const std::byte* from, std::size_t bytes);

// Which way it takes for so many bytes, on this processor.
Store streamsBy(std::size_t bytes);

// The beginning of a larger tensor is out of the caches again when its end has come.
inline constexpr std::uint64_t kStreamedTensor = 8ULL << 20;  // bytes

// How many of a host's ranks fill the same caches with their tensors: one at least.
std::size_t ranksPerProcessor(std::size_t ranks_of_host);

// To its place in `whole` bytes of tensors: streamCopy() or memcpy().
void copyIntoTensor(std::byte* to, std::span<const std::byte> from, std::uint64_t whole);

}  // namespace papilio::engine
