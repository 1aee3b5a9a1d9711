// How large the members' gradients are beside each other: what a rank computes may be finite, of
// the right shape, and still useless. Nothing is dropped for it; whoever looks for the cause finds
// the rank. Belongs to who drives the engine.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "core/dtype.hpp"
#include "core/ids.hpp"

namespace papilio::engine {

class Norms {
 public:
  explicit Norms(std::uint32_t ranks) : members_(ranks) {}

  // One in so many rounds, and so many elements of it: a few microseconds per round.
  static constexpr std::uint64_t kEvery = 8;
  static constexpr std::uint64_t kElements = 16 * 1024;
  static bool wanted(Seq seq) { return seq.value % kEvery == 0; }

  struct Sample {
    Rank rank;
    const std::byte* data = nullptr;  // `numel` elements, the same ones of all ranks
  };
  // Returns the rank that became an outlier by this, if any.
  std::optional<Rank> add(DType dtype, std::uint64_t numel, std::span<const Sample> samples);

  // Norm of that rank's gradients over the median member's, a moving average; 0 while unknown.
  double of(Rank rank) const { return members_[rank.value].ratio; }
  // So many times larger or smaller than the median is an outlier.
  static constexpr double kFar = 10.0;

 private:
  struct Member {
    double ratio = 0;
    std::uint32_t samples = 0;
    bool outlier = false;
  };
  std::vector<Member> members_;
  std::vector<double> norms_;
  std::vector<double> sorted_;
};

}  // namespace papilio::engine
