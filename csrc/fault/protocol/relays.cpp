#include "fault/protocol/relays.hpp"

#include <map>

namespace papilio::fault::protocol {

Relays::Relays(const std::vector<std::uint32_t>& hosts, const ContributorSet& absent) {
  std::map<std::uint32_t, std::size_t> numbers;
  for (std::uint32_t r = 0; r < hosts.size(); ++r) {
    host_.push_back(numbers.emplace(hosts[r], numbers.size()).first->second);
    members_.resize(numbers.size());
    if (!absent.contains(Rank{r})) members_[host_.back()].insert(Rank{r});
  }
  for (const ContributorSet& host : members_) {
    const auto ranks = host.ranks();
    std::size_t turn = 0;
    for (Rank reducer{0}; reducer.value < hosts.size(); ++reducer.value) {
      const bool direct = ranks.size() < 2 || host.contains(reducer) || absent.contains(reducer);
      table_.push_back(direct ? reducer : ranks[turn++ % ranks.size()]);
    }
  }
}

}  // namespace papilio::fault::protocol
