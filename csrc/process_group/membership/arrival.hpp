// Waits for the members of a new engine group without using the store.
#pragma once

#include "process_group/membership/active_group.hpp"

namespace papilio::pg {

// Returns when all members have arrived or the coordinator has evicted them. A member that has not
// arrived looks stopped, so an early rank must not start a poll before most are there. `present` is
// null for a joiner.
void awaitView(engine::Group& group, engine::Group* present, const Rendezvous& next,
               Duration timeout);
// Requires every member, as torch's reconfigure() does. `timeout` appears in the error.
fault::RoundError awaitAll(engine::Group& group, const Rendezvous& met, Ring ring,
                           std::chrono::steady_clock::time_point until, Millis timeout);
// Lists the missing ranks with their addresses, for an error message.
std::string describeMissing(const Rendezvous& met, const std::map<Rank, std::string>& missing);

}  // namespace papilio::pg
