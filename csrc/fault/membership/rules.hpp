// The rules of membership that need no state: when a view can start, which members count as
// returned, and when the job is over.
#pragma once

#include <map>

#include "core/contributor_set.hpp"

namespace papilio::fault::membership {

// A member that has not arrived looks frozen to the coordinator, so an early rank must not start
// the view before most of the `expected` members are there. The lowest rank breaks a tie.
bool viewCanStart(const ContributorSet& expected, const ContributorSet& arrived);

// A view is agreed some time before it begins, so it may have members that the present view has
// evicted since. They never enter it, and each member that knows this evicts them again at once.
// `remaining` are the present view's live members. A `fresh` slot belongs to another process.
ContributorSet evictedSinceAgreement(const ContributorSet& members, const ContributorSet& fresh,
                                     const ContributorSet& remaining);

// The members of the next view that have missed steps, and that therefore lose when their calls
// disagree with the others'. Once all members have returned, only the newest ones count.
ContributorSet returnedAfter(const ContributorSet& before, const ContributorSet& members,
                             const ContributorSet& fresh);

// `finished` holds, for each rank whose script ended well, the members at its last step. A few
// ranks may leave a job that continues, so all members of that step must have finished. If the job
// is `deserted` (no member's process is left), half of them suffice: the rest died after that step.
bool jobIsOver(const std::map<Rank, ContributorSet>& finished, bool deserted = false);

// A returned rank whose loop counts for itself has steps left when the others finish. A few ranks
// may leave a job that continues, so at least as many must have `left` as are still `present`.
bool hasOutlivedJob(const ContributorSet& present, const ContributorSet& returned,
                    const ContributorSet& left);

}  // namespace papilio::fault::membership
