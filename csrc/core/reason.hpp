// Why a rank is missing. Users see the names in `Report.blamed`.
#pragma once

#include <array>
#include <cstdint>

namespace papilio {

enum class Reason : std::uint8_t {
  none,
  dead,
  slow,
  schema,
  blacklisted,
  corrupt,
  nonfinite,
  unreachable,
  left,
  manual,
  diverged,  // a miner has a result that no validator has
};

// Of an enum whose values count from 0.
template <class Enum, std::size_t N>
const char* nameIn(const std::array<const char*, N>& names, Enum value) {
  const auto index = static_cast<std::size_t>(value);
  return index < N ? names[index] : "unknown";
}

inline constexpr std::array kReasonNames{"none",        "dead",    "slow",      "schema",
                                         "blacklisted", "corrupt", "nonfinite", "unreachable",
                                         "left",        "manual",  "diverged"};
inline const char* name(Reason reason) { return nameIn(kReasonNames, reason); }

}  // namespace papilio
