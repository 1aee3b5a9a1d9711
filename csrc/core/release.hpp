// Tells the user which version of Papilio to install when two processes disagree. The functions
// take texts such as "papilio 0.2.0 (protocol 27)". These may come from a peer, so only the numbers
// are used.
#pragma once

#include <compare>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

namespace papilio {

struct ReleaseNumber {
  std::uint16_t major = 0;
  std::uint16_t minor = 0;
  std::uint16_t patch = 0;
  auto operator<=>(const ReleaseNumber&) const = default;
};

// Returns nothing unless `text` begins with "papilio " and three numbers.
std::optional<ReleaseNumber> releaseIn(std::string_view text);
std::string describe(const ReleaseNumber& release);  // "papilio 0.2.0"

// The text that must be equal for all members of a group. `release` is a number such as "0.2.0".
std::string versionText(std::string_view release);

// The remedy for a process that cannot join a running job.
std::string adviseJobVersion(std::string_view job, std::string_view own);
// The remedy for two ranks that start a group together. Both get the same advice.
std::string adviseCommonVersion(std::string_view one, std::string_view other);

}  // namespace papilio
