#include "engine/group/reduction.hpp"

#include "core/kinds.hpp"

namespace papilio::engine {

void Reduction::add(Rank rank, const std::byte* data, const fault::Term& term) {
  inputs.push_back({data, term.coefficient, rank != config.rank});
  terms.push_back(term);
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

std::uint32_t Reduction::represented() const {
  std::uint32_t out = 0;
  for (const fault::Term& term : terms) out += term.ranks;
  return out;
}

Factor Reduction::factor() const {
  double weight = 0;
  for (const fault::Term& term : terms) weight += term.weight;
  if (partial()) return 1.0 / fault::partialSumUnit(weight, represented());
  if (weight <= 0) return 0.0;
  return {timesMean(shape, config.size), weight};
}

bool Reduction::dropsNonFinite() const {
  return config.options.nonfinite == fault::NonFinite::drop && represented() >= 3;
}

// Only a minority is taken for damage; when most have it, the model itself diverged.
bool Reduction::leaveOut(const std::vector<std::size_t>& nonfinite) {
  std::size_t bad = 0;
  for (const std::size_t input : nonfinite) bad += terms[input].ranks;
  if (bad == 0 || 2 * bad >= represented()) return false;
  for (auto it = nonfinite.rbegin(); it != nonfinite.rend(); ++it) remove(*it);
  unchecked.clear();  // all have been looked at
  left_out = bad;
  return true;
}

void Reduction::remove(std::size_t input) {
  const auto at = static_cast<std::ptrdiff_t>(input);
  inputs.erase(inputs.begin() + at);
  terms.erase(terms.begin() + at);
  ranks.erase(ranks.begin() + at);
}

}  // namespace papilio::engine
