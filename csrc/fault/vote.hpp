// Ranks have made different calls at one place. More than half decide what is right, or the largest
// part when all have called; if the two largest are equal, all are wrong.
#pragma once

#include <map>
#include <optional>

#include "core/control_message.hpp"

namespace papilio::fault {

// Who is wrong. Nothing: all called the same; nobody: more `voters` have to call first.
std::optional<msg::Out> outvoted(const std::map<Rank, RoundShape>& calls,
                                 const ContributorSet& voters);

// What is usually behind it, and what to do.
const char* usualCause(const RoundShape& mine, const RoundShape& theirs);

}  // namespace papilio::fault
