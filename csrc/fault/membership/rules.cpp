#include "fault/membership/rules.hpp"

#include <algorithm>

namespace papilio::fault::membership {

bool viewCanStart(const ContributorSet& expected, const ContributorSet& arrived) {
  const ContributorSet there = arrived & expected;
  const std::uint32_t casting_vote = there.contains(lowest(expected, {})) ? 1 : 0;
  return expected.empty() || 2 * there.count() + casting_vote > expected.count();
}

ContributorSet evictedSinceAgreement(const ContributorSet& members, const ContributorSet& fresh,
                                     const ContributorSet& remaining) {
  return members - fresh - remaining;
}

ContributorSet returnedAfter(const ContributorSet& before, const ContributorSet& members,
                             const ContributorSet& fresh) {
  const ContributorSet all = (before | fresh) & members;
  return all == members ? fresh : all;
}

bool jobIsOver(const std::map<Rank, ContributorSet>& finished, bool deserted) {
  ContributorSet ranks;
  for (const auto& [rank, members] : finished) ranks.insert(rank);
  return std::ranges::any_of(finished, [&](const auto& entry) {
    const std::uint32_t missing = (entry.second - ranks).count();
    return missing == 0 || (deserted && 2 * missing <= entry.second.count());
  });
}

bool hasOutlivedJob(const ContributorSet& present, const ContributorSet& returned,
                    const ContributorSet& left) {
  return (present - returned).empty() && left.count() >= present.count();
}

}  // namespace papilio::fault::membership
