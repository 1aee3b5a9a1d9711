// How a failed collective becomes a Python exception of papilio's hierarchy.
#pragma once

#include <exception>
#include <string>

#include "core/ids.hpp"
#include "fault/options.hpp"
#include "fault/report.hpp"

namespace papilio::pg {

struct ErrorContext {
  std::string group;
  Rank rank;
  std::uint32_t size = 1;
  std::string op;
  fault::Mode mode = fault::Mode::consistent;  // of the group
};

// "papilio[rank 2/4 world seq 118] all_reduce: rank 3 … "
std::string errorText(const ErrorContext& context, Seq seq, const fault::RoundError& error);

// The exception for `error`, with attributes ranks, reason, mine, theirs, op, seq. Takes the
// interpreter lock for a moment; falls back to c10::DistBackendError when there is no interpreter.
std::exception_ptr makeException(const ErrorContext& context, Seq seq,
                                 const fault::RoundError& error);

// What a work can not answer.
inline constexpr const char* kNoSource = "papilio: only a received message has a source";
inline constexpr const char* kNotTimed =
    "papilio: call enableCollectivesTiming before the collective is issued";

}  // namespace papilio::pg
