// Bounds the influence of each contribution to a chunk, and retains contributions for audits.
#pragma once

#include <cstdint>
#include <limits>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "core/contributor_set.hpp"

namespace papilio::engine {

struct ClipRule {
  static constexpr double kMedians = 2.0;

  // By rank, the factor by which a contribution is expected to be larger than a plain one. With a
  // scale of 0, it counts as zeros whatever it holds. Ranks beyond the end have a scale of 1.
  std::vector<double> scales;
  ContributorSet untrusted;  // they count for the median only if nobody else contributes
  // The limit for chunks whose median is zero, such as rarely used rows of an embedding.
  double ceiling = std::numeric_limits<double>::infinity();
  bool limits = true;  // otherwise, all finite contributions count in full and with equal weights

  // The factor, from 0 to 1, of each contribution with these norms. One that is not finite gets
  // none and is left out, unless at least half of the trusted ones are not finite either.
  std::vector<std::optional<float>> factors(std::span<const Rank> ranks,
                                            std::span<const double> norms) const;
};

// Belongs to one call. The engine adds chunks, and any thread may take them.
class Clipping {
 public:
  struct Chunk {
    Rank rank;
    std::uint64_t start = 0;          // in elements of the tensor
    std::vector<std::byte> elements;  // decoded and not clipped; zeros if the rank gave none
  };

  Clipping(ClipRule rule, const ContributorSet& retained);

  const ClipRule& rule() const { return rule_; }
  const ContributorSet& retained() const { return retained_; }
  void retain(Chunk chunk);
  std::vector<Chunk> takeChunks();

 private:
  ClipRule rule_;
  ContributorSet retained_;
  std::mutex mutex_;
  std::vector<Chunk> chunks_;
};

}  // namespace papilio::engine
