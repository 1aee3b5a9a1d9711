#include "engine/diagnostics/deadlines.hpp"

#include <array>
#include <cstdio>

namespace papilio::engine {

std::string describeDeadlines(const fault::GroupOptions& options) {
  const auto seconds = [](Duration value) {
    std::array<char, 32> text{};
    std::snprintf(text.data(), text.size(), "%g s", toSeconds(value));
    return std::string(text.data());
  };
  const char* then = options.mode == fault::Mode::bounded ? " and evicted"
                     : options.mode == fault::Mode::strict
                         ? ""
                         : ", and may be evicted if it can rejoin (papilio.attach)";
  return "deadlines: after " + seconds(options.patience) + " (patience) a late rank is logged" +
         then + "; a call times out after " + seconds(options.timeout);
}

}  // namespace papilio::engine
