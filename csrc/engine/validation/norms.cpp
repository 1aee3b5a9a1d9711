#include "engine/validation/norms.hpp"

#include <algorithm>
#include <cmath>

#include "engine/kernels/kernels.hpp"

namespace papilio::engine {

namespace {
constexpr std::size_t kFewest = 3;         // of two nobody can tell which one is odd
constexpr std::uint32_t kRemembered = 16;  // samples of the moving average …
constexpr std::uint32_t kSure = 4;         // … and as many before anybody is called an outlier
}  // namespace

std::optional<Rank> Norms::add(DType dtype, std::uint64_t numel, std::span<const Sample> samples) {
  if (samples.size() < kFewest) return std::nullopt;
  norms_.clear();
  for (const auto& sample : samples) {
    norms_.push_back(std::sqrt(sumSquares(dtype, sample.data, std::min(numel, kElements))));
  }
  sorted_ = norms_;
  const auto middle = sorted_.begin() + static_cast<std::ptrdiff_t>(sorted_.size() / 2);
  std::nth_element(sorted_.begin(), middle, sorted_.end());
  if (!std::isfinite(*middle) || *middle == 0) return std::nullopt;
  std::optional<Rank> news;
  for (std::size_t k = 0; k < samples.size(); ++k) {
    const double ratio = norms_[k] / *middle;
    if (!std::isfinite(ratio)) continue;  // the rule for NaN and Inf sees to it
    Member& member = members_[samples[k].rank.value];
    member.samples = std::min(member.samples + 1, kRemembered);
    member.ratio += (ratio - member.ratio) / member.samples;
    const bool far = member.ratio > kFar || member.ratio < 1 / kFar;
    const bool outlier = far && member.samples >= kSure;
    if (outlier && !member.outlier) news = samples[k].rank;
    member.outlier = outlier;
  }
  return news;
}

}  // namespace papilio::engine
