#include "engine/validation/clipping.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

namespace papilio::engine {

namespace {

double medianOf(std::vector<double> values) {
  if (values.empty()) return 0;
  std::ranges::sort(values);
  return (values[(values.size() - 1) / 2] + values[values.size() / 2]) / 2;
}

}  // namespace

std::vector<std::optional<float>> ClipRule::factors(std::span<const Rank> ranks,
                                                    std::span<const double> norms) const {
  const auto scale = [&](std::size_t k) {
    return ranks[k].value < scales.size() ? scales[ranks[k].value] : 1.0;
  };
  std::vector<double> trusted;
  std::vector<double> others;
  std::size_t overflows = 0;
  for (std::size_t k = 0; k < ranks.size(); ++k) {
    if (scale(k) == 0) continue;
    const bool trust = !untrusted.contains(ranks[k]);
    if (std::isfinite(norms[k])) {
      (trust ? trusted : others).push_back(norms[k] / scale(k));
    } else if (trust) {
      ++overflows;
    }
  }
  // Then the model diverges or the loss scale is too high, and all ranks have to see that.
  const bool propagates = overflows != 0 && overflows >= trusted.size();
  double limit = kMedians * medianOf(trusted.empty() ? others : trusted);
  if (limit == 0 || (trusted.empty() && limit > ceiling)) limit = ceiling;

  std::vector<std::optional<float>> out(ranks.size(), 1.0F);
  for (std::size_t k = 0; k < ranks.size(); ++k) {
    if (scale(k) == 0) {
      out[k] = 0.0F;
    } else if (!std::isfinite(norms[k])) {
      if (!propagates || untrusted.contains(ranks[k])) out[k].reset();
    } else if (limits && norms[k] > limit * scale(k)) {
      out[k] = static_cast<float>(limit * scale(k) / norms[k]);
    }
  }
  return out;
}

Clipping::Clipping(ClipRule rule, const ContributorSet& retained)
    : rule_(std::move(rule)), retained_(retained) {}

void Clipping::retain(Chunk chunk) {
  const std::scoped_lock lock(mutex_);
  chunks_.push_back(std::move(chunk));
}

std::vector<Clipping::Chunk> Clipping::takeChunks() {
  const std::scoped_lock lock(mutex_);
  return std::exchange(chunks_, {});
}

}  // namespace papilio::engine
