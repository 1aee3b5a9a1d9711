// Keeps wall-clock time out of the verdicts of CI, whose machine may be arbitrarily busy.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdlib>

namespace papilio::testing {

// Returns `limit` in `make suite NAME=bounds`, which runs one test at a time on an idle machine.
// In other runs, the result is long enough that only a hang exceeds it.
inline std::chrono::milliseconds allowedTime(std::chrono::milliseconds limit) {
  constexpr std::chrono::milliseconds kHang = std::chrono::seconds(30);
  return std::getenv("PAPILIO_TEST_TIMED") != nullptr ? limit : std::max(limit, kHang);
}

}  // namespace papilio::testing
