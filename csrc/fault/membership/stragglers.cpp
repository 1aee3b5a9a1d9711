#include "fault/membership/stragglers.hpp"

#include <algorithm>
#include <utility>

namespace papilio::fault::membership {

namespace {

constexpr std::uint64_t kStrikeSteps = 10;
constexpr double kClearGain = 1.25;
constexpr int kSlowSteps = 8;  // at least, so that a few long batches evict nobody
constexpr int kSlowStepsOnProbation = 4;
constexpr std::uint32_t kProbationSteps = 16;

}  // namespace

void Strikes::add(std::uint64_t step) {
  std::erase_if(steps_, [&](std::uint64_t old) { return old + kStrikeSteps <= step; });
  steps_.push_back(step);
}

std::size_t Strikes::count(std::uint64_t step) const {
  return static_cast<std::size_t>(
      std::ranges::count_if(steps_, [&](std::uint64_t old) { return old + kStrikeSteps > step; }));
}

Duration BusyLimit::at(std::uint64_t step, bool follows) const {
  const bool last_strike = stalls_.count(step) + 1 >= options_.slow_strikes;
  if (follows || last_strike || options_.mode == Mode::bounded) return options_.patience;
  return std::max(longest_, options_.patience);
}

// Tries the job without its slowest members, this rank among them. At least half must stay.
Duration Pace::timeLost(Duration period, Duration own, std::vector<Duration> all) const {
  std::ranges::sort(all);
  const std::size_t size = all.size();
  const std::size_t half = options_.quorum == Quorum::majority ? size / 2 + 1 : (size + 1) / 2;
  const Duration shared = std::max(period - all.back(), Duration{});
  const Duration now = shared + all.back();
  Duration with = now;  // the best times for the samples of one step, with and without this rank
  Duration without = now;
  for (std::size_t stay = std::max<std::size_t>(half, options_.min_peers); stay < size; ++stay) {
    Duration& best = own > all[stay - 1] ? without : with;
    best =
        std::min(best, (shared + all[stay - 1]) * static_cast<int>(size) / static_cast<int>(stay));
  }
  return toSeconds(with) > kClearGain * toSeconds(without) ? now - without : Duration{};
}

bool Pace::onStep(Duration period, Duration own, std::vector<Duration> others) {
  others.push_back(own);
  const Duration lost = timeLost(period, own, std::move(others));
  const Duration most = options_.patience / (probation_ > 0 ? kSlowStepsOnProbation : kSlowSteps);
  if (lost > Duration{}) {
    debt_ += probation_ > 0 ? most : std::min(lost, most);
  } else {
    debt_ -= std::min(debt_, probation_ > 0 ? debt_ : period);
  }
  if (probation_ > 0) --probation_;
  if (debt_ < options_.patience) return false;
  debt_ = {};
  probation_ = kProbationSteps;
  return true;
}

}  // namespace papilio::fault::membership
