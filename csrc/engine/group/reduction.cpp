#include "engine/group/reduction.hpp"

#include <numeric>

#include "core/kinds.hpp"

namespace papilio::engine {

void Reduction::add(Rank rank, const std::byte* data, float weight, bool of_host) {
  const bool weighted = of_host && fault::combinedIsSum(shape.dtype);
  inputs.push_back({data, weighted ? 1.0F : weight, rank != config.rank});
  weights.push_back(static_cast<double>(weight));
  ranks.push_back(rank);
}

ContributorSet Reduction::senders() const {
  ContributorSet out;
  for (const Rank rank : ranks) out.insert(rank);
  return out;
}

ContributorSet Reduction::damaged() const {
  ContributorSet out;
  for (const auto& each : unchecked) {
    if (!each.intact) out.insert(ranks[each.input]);
  }
  return out;
}

Factor Reduction::factor() const {
  const bool of_host = config.options.of_host;
  if (of_host && fault::combinedIsSum(shape.dtype)) return 1.0;
  const double weight = std::accumulate(weights.begin(), weights.end(), 0.0);
  if (weight <= 0) return 0.0;
  return {of_host ? 1.0 : timesMean(shape, config.size), weight};
}

bool Reduction::dropsNonFinite() const {
  // Within a host one that has none is enough: whether the others are a minority of all, it can not
  // know, and a single one would spoil what all of them have.
  const std::size_t fewest = config.options.of_host ? 2 : 3;
  return config.options.nonfinite == fault::NonFinite::drop && inputs.size() >= fewest;
}

// Only a minority is taken for damage; when most have it, the model itself diverged.
bool Reduction::leaveOut(const std::vector<std::size_t>& nonfinite) {
  const std::size_t bad = nonfinite.size();
  if (bad == 0 || (config.options.of_host ? bad : 2 * bad) >= inputs.size()) return false;
  for (auto it = nonfinite.rbegin(); it != nonfinite.rend(); ++it) {
    const auto at = static_cast<std::ptrdiff_t>(*it);
    inputs.erase(inputs.begin() + at);
    weights.erase(weights.begin() + at);
    ranks.erase(ranks.begin() + at);
  }
  unchecked.clear();  // all have been looked at
  left_out = bad;
  return true;
}

}  // namespace papilio::engine
