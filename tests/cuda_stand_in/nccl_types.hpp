// NCCL's header needs nvcc's, so its few types and values are declared here.
#pragma once

#include <cstddef>

namespace stand_in::nccl {

enum Result : int {
  kSuccess = 0,
  kCudaError = 1,
  kSystemError = 2,
  kInvalidUsage = 5,
  kInProgress = 7
};
enum class Type : int { int8, uint8, int32, uint32, int64, uint64, half, float32, float64, bfloat };
enum class Op : int { sum, product, max, min, average };

struct UniqueId {
  char path[128];
};

// The beginning of ncclConfig_t.
struct Config {
  std::size_t size;
  unsigned magic;
  unsigned version;
  int blocking;
};

inline std::size_t widthOf(Type type) {
  constexpr std::size_t kWidths[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
  return kWidths[static_cast<int>(type)];
}

}  // namespace stand_in::nccl
