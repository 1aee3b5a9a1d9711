// What a group's options mean for how long its ranks wait, in words.
#pragma once

#include <string>

#include "fault/options.hpp"

namespace papilio::engine {

std::string describeDeadlines(const fault::GroupOptions& options);

}  // namespace papilio::engine
