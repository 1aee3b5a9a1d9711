// The fast path of two ranks with a large tensor (fast_path.hpp, docs/adr/0035). The ranks exchange
// their tensors slice by slice through a few slots, and each sums the whole tensor in place. They
// send no results, and only compare their checksums. After a cancellation, both keep the same
// slices of the result, and have their own data in the rest.
#pragma once

#include <array>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "core/checksum.hpp"
#include "core/ids.hpp"
#include "core/round_shape.hpp"

namespace papilio::engine {

class PairwiseExchange {
 public:
  static constexpr std::uint64_t kSlice = RunningChecksum::kChecksumBlock;  // bytes
  // Slices that a rank posts ahead of its sums, and sums ahead of those that it knows to be equal.
  static constexpr std::uint32_t kLead = 2;
  static std::uint64_t memory();

  // `common`: memory() bytes that both can write to, from the beginning of a page.
  PairwiseExchange(std::byte* common, Rank me);

  // Before the other can know that this rank is in that round.
  void begin(Seq seq, const RoundShape& shape, std::byte* tensor);
  // Once the other is known to have begun the same call: one slice at most. `agreed`: both have all
  // of the result. After that, and after `failed`, no step follows.
  enum class Step : std::uint8_t { none, summed, agreed, failed };
  Step step();
  std::uint32_t summed() const { return summed_; }  // slices
  std::uint32_t slices() const { return slices_; }
  // Call it after a cancellation. Returns how many elements have their result. That number is equal
  // on both ranks, never covers the whole tensor, and is 0 for a strict call. The other elements
  // are unchanged. Returns nothing if the progress counter in shared memory is corrupted.
  std::optional<std::uint64_t> breakOff();

 private:
  // The other may have summed kLead more than this rank, which knows of kLead less to be equal.
  static constexpr std::uint32_t kOpen = 2 * kLead;
  struct Notes;
  struct Common;
  struct alignas(64) Slice : std::array<std::byte, kSlice> {};

  std::span<std::byte> own(std::uint32_t slice) const;  // empty behind the last one
  std::byte* slot(std::uint32_t contributor, std::uint32_t slice) const;
  std::byte* saved(std::uint32_t slice) const;
  std::uint32_t sealed(std::uint32_t checksum, std::uint32_t slice) const;
  bool compare();
  bool sum();

  Common& common_;
  const std::uint32_t me_;
  // Where nobody else writes. Pages exist from their first use on.
  const std::unique_ptr<Slice[]> saved_;

  // The round.
  Seq seq_;
  std::span<std::byte> tensor_;
  float factor_ = 1;
  bool strict_ = false;
  std::uint32_t slices_ = 0;
  std::uint32_t summed_ = 0;
  std::uint32_t equal_ = 0;
  std::array<std::uint32_t, kOpen> results_{};  // checksums, in a ring: of this rank's sums
  std::array<std::uint32_t, kOpen> coming_{};   // and of what the other has posted
};

}  // namespace papilio::engine
