#include "control/descriptors.hpp"

#include <sys/resource.h>

#include <algorithm>

namespace papilio::control {

namespace {

constexpr rlim_t kReservedDescriptors = 256;
// Containers often allow a billion, which stalls child processes that close each number in turn.
constexpr rlim_t kMostDescriptors = 1 << 19;

}  // namespace

void raiseDescriptorLimit() {
  rlimit limit{};
  if (getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  limit.rlim_cur = std::max(limit.rlim_cur, std::min(limit.rlim_max, kMostDescriptors));
  setrlimit(RLIMIT_NOFILE, &limit);
}

bool isReservedDescriptor(int descriptor) {
  rlimit limit{};
  return getrlimit(RLIMIT_NOFILE, &limit) == 0 &&
         static_cast<rlim_t>(descriptor) + kReservedDescriptors >= limit.rlim_cur;
}

}  // namespace papilio::control
