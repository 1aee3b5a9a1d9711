// The pinned memory through which the process stages device tensors. torch's allocator keeps a
// block of every size that it has seen, so this pool takes a bounded amount from it and divides
// that. Thread-safe.
#pragma once

#include <ATen/ATen.h>

#include <cstdint>

#include "core/time.hpp"

namespace papilio::pg {

inline constexpr std::uint64_t kMostPinnedBytes = 512ULL << 20;

// Returns a contiguous host tensor with the shape and dtype of `like`. It is in pageable memory if
// the pool has no room, and nothing was released for as long as `patience`.
at::Tensor stagingMemoryFor(const at::Tensor& like, Duration patience = {});

}  // namespace papilio::pg
