// Ranks have made different calls at one place. More than half decide what is right, or the largest
// part when all have called; if the two largest are equal, all are wrong.
#pragma once

#include <map>
#include <optional>

#include "core/control_message.hpp"

namespace papilio::fault {

// Who is wrong. Nothing: all called the same; nobody: more `voters` have to call first.
// Ranks that have `returned` to the job decide only where the other voters are tied.
std::optional<msg::Out> outvoted(const std::map<Rank, RoundShape>& calls,
                                 const ContributorSet& voters, const ContributorSet& returned);

// Added to the error of a rank that has returned.
inline constexpr const char* kAfterReturn =
    "this rank has rejoined, and a loop with its own counters cannot follow the job: loop with "
    "job.steps(), or with job.epochs() and job.batches(), or use the callbacks in "
    "papilio.integrations. Otherwise, ";

// What is usually behind it, and what to do.
const char* usualCause(const RoundShape& mine, const RoundShape& theirs);

}  // namespace papilio::fault
