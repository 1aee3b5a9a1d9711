// Runs something that may crash or hang in a child process.
#pragma once

#include <string>
#include <vector>

#include "core/time.hpp"

namespace papilio::slices {

// Blocks until the command has ended. It has succeeded if the last line of its output is "passed".
// Returns an empty string then, and otherwise what went wrong.
std::string runTrial(const std::vector<std::string>& command, Duration limit);

}  // namespace papilio::slices
