// The collective in which the members of a group on the internet agree on a LinkPlan.
#pragma once

#include "process_group/membership/active_group.hpp"

namespace papilio::pg {

// When the members send test data, which takes two seconds, instead of using their last rates.
enum class Measure : std::uint8_t { never, if_unknown, always };

struct Planned {
  std::vector<MemberRate> rates;
  LinkPlan plan;
};

// Returns nullopt if the group needs no plan, or if it has failed; its next collective says why.
std::optional<Planned> agreeOnPlan(Process& process, const ActiveGroup& active,
                                   const Rendezvous& met, Measure measure, Millis timeout);

}  // namespace papilio::pg
