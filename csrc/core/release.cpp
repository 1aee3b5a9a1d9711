#include "core/release.hpp"

#include <algorithm>
#include <charconv>

#include "core/wire.hpp"

namespace papilio {

namespace {

constexpr std::string_view kProduct = "papilio ";

bool takePrefix(std::string_view& text, std::string_view prefix) {
  if (!text.starts_with(prefix)) return false;
  text.remove_prefix(prefix.size());
  return true;
}

bool takeNumber(std::string_view& text, std::uint16_t& number) {
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  text.remove_prefix(static_cast<std::size_t>(end - text.data()));
  return error == std::errc{};
}

}  // namespace

std::optional<ReleaseNumber> releaseIn(std::string_view text) {
  ReleaseNumber out;
  const bool valid = takePrefix(text, kProduct) && takeNumber(text, out.major) &&
                     takePrefix(text, ".") && takeNumber(text, out.minor) &&
                     takePrefix(text, ".") && takeNumber(text, out.patch) &&
                     (text.empty() || text.starts_with(' '));
  return valid ? std::optional(out) : std::nullopt;
}

std::string describe(const ReleaseNumber& release) {
  return std::string(kProduct) + std::to_string(release.major) + "." +
         std::to_string(release.minor) + "." + std::to_string(release.patch);
}

std::string versionText(std::string_view release) {
  return std::string(kProduct).append(release) + " (protocol " + std::to_string(kWireVersion) + ")";
}

std::string adviseJobVersion(std::string_view job, std::string_view own) {
  std::string advice = "install the job's version";
  const auto wanted = releaseIn(job);
  if (!wanted) return advice;
  const bool is_ambiguous = wanted == releaseIn(own);
  return advice + ", " + describe(*wanted) + (is_ambiguous ? ", from the same commit" : "");
}

std::string adviseCommonVersion(std::string_view one, std::string_view other) {
  const auto first = releaseIn(one);
  const auto second = releaseIn(other);
  if (!first || !second) return "install the same version on all ranks";
  if (first == second) return "install " + describe(*first) + " from the same commit on all ranks";
  return "install the newer version, " + describe(std::max(*first, *second)) + ", on all ranks";
}

}  // namespace papilio
