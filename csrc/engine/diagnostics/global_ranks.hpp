// Maps the ranks of subgroups to global ranks, for log lines and errors. Thread-safe.
#pragma once

#include <string>

#include "engine/engine.hpp"

namespace papilio::engine {

// Call for every new group or view. Members are recognized by their address records in "world".
void recordGlobalRanks(const GroupConfig& config);

// For example " [global ranks: 0=2, 1=3]". Empty if the numbers are equal or unknown.
std::string globalRanksNote(const std::string& group);

}  // namespace papilio::engine
