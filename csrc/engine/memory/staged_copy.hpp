// Copies for others to read, in shared memory. A block that was used before is still in the caches
// of who read it. When that processor is far away, each line has to be fetched back before it can
// be overwritten, and half a MiB takes 100 to 190 us on an EPYC; past the caches 23, and the other
// reads it sooner too. Side by side the caches are the faster way, for the reader above all. Which
// of it holds may change while a program runs, so now and then a copy tries both.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>

#include "core/checksum.hpp"

namespace papilio::engine {

class StagedCopy {
 public:
  // A long stream of copies past the caches is bound by the memory. The few of a call that begins
  // cold lose little that way, and their comparisons tell near from far less clearly.
  enum class Use : std::uint8_t { stream, few };

  // When copies go past the caches.
  struct Rule {
    double from = 3.5;        // once they take so many times as long through them
    bool large_ones = false;  // whatever a comparison says
  };
  static Rule ruleFor(std::size_t ranks_per_processor, Use use, bool amd);

  StagedCopy() = default;
  explicit StagedCopy(Rule rule) : rule_(rule) {}
  // By the rule for this processor.
  explicit StagedCopy(std::size_t ranks_per_processor, Use use = Use::stream);

  // Copies and returns the checksum; others may be told of it then.
  std::uint32_t copy(std::byte* to, std::span<const std::byte> from,
                     IntermediateChecksums* intermediates = nullptr);
  // The better way of late, as comparisons have it.
  Store way() const { return way_; }
  Store wayOf(std::size_t bytes) const;  // that a copy takes
  // What a comparison took, each way for as many bytes. One of them may have been interrupted.
  void learn(std::chrono::nanoseconds through, std::chrono::nanoseconds past);

 private:
  // Copies two parts, one each way; returns how many bytes that were.
  std::size_t compare(std::byte* to, std::span<const std::byte> from, RunningChecksum& sum);

  // Large copies from one comparison to the next; the few are smaller than those of a stream.
  static constexpr std::uint32_t kEvery = 8;

  Rule rule_{};
  std::uint32_t every_ = kEvery;
  Store way_ = Store::through;
  std::uint32_t copies_ = 0;  // large ones
  std::int32_t lean_ = 0;     // above zero: past the caches
};

}  // namespace papilio::engine
