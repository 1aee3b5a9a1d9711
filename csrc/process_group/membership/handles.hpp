// The handles by which callers of torch's reconfigure() name the new members.
#pragma once

#include <torch/csrc/distributed/c10d/Backend.hpp>

#include "process_group/membership/rendezvous.hpp"

namespace papilio::pg {

#ifdef C10D_BACKEND_HAS_RECONFIGURE
std::string handleOf(std::uint64_t backend_number, const std::string& record);
// Returns the members and the rank of `own`. Throws ValueError for invalid handles.
std::pair<Rendezvous, Rank> membersOf(const c10d::ReconfigureOptions& opts, const std::string& own);
#endif

}  // namespace papilio::pg
