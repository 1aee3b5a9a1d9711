#include "engine/fast_path/pairwise.hpp"

#include <algorithm>
#include <atomic>
#include <cstring>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "core/layout.hpp"
#include "core/selector.hpp"
#include "engine/fast_path/pairwise_rows.hpp"
#include "engine/kernels/checked_rows.hpp"

namespace papilio::engine {

namespace {

constexpr std::uint64_t kMostSlices = kMaxPairwiseBytes / PairwiseExchange::kSlice;

}  // namespace

// Of one rank. The checksums are in rings.
struct alignas(128) PairwiseExchange::Notes {
  std::atomic<std::uint32_t> summed;  // written last; kLead more are posted
  std::array<std::atomic<std::uint32_t>, kOpen> results;
  std::array<std::atomic<std::uint32_t>, kOpen> posts;
};
// All rounds share this. After a finished attempt, no rank has a slice left to read. Late reads and
// writes of a cancelled attempt are detected like any other corruption.
struct PairwiseExchange::Common {
  std::array<Notes, 2> notes;
  std::atomic<std::uint64_t> kept;  // of the last that was broken off: seq * kMostSlices + slices
  // In the middle of a page: large tensors begin just behind one (core/checksum_loops.cpp).
  alignas(2048) std::array<Slice, kOpen> slots;
};

std::uint64_t PairwiseExchange::memory() { return sizeof(Common); }

PairwiseExchange::PairwiseExchange(std::byte* common, Rank me)
    : common_(*reinterpret_cast<Common*>(common)),
      me_(me.value),
      saved_(std::make_unique_for_overwrite<Slice[]>(kMaxStrictPairwiseBytes / kSlice)) {}

std::span<std::byte> PairwiseExchange::own(std::uint32_t slice) const {
  const ElementRange at = partOf(tensor_.size(), kSlice, slice);
  return tensor_.subspan(at.start, at.size());
}

// A rank posts where it has read last.
std::byte* PairwiseExchange::slot(std::uint32_t contributor, std::uint32_t slice) const {
  return common_.slots[(contributor * kLead + slice) % kOpen].data();
}

std::byte* PairwiseExchange::saved(std::uint32_t slice) const {
  return saved_[strict_ ? slice : slice % kOpen].data();
}

// Valid for no other round or slice.
std::uint32_t PairwiseExchange::sealed(std::uint32_t checksum, std::uint32_t slice) const {
  return checksum ^ static_cast<std::uint32_t>(mix64(seq_.value * kMostSlices + slice));
}

void PairwiseExchange::begin(Seq seq, const RoundShape& shape, std::byte* tensor) {
  seq_ = seq;
  tensor_ = {tensor, shape.numel * sizeof(float)};
  factor_ = shape.op == ReduceOp::avg ? 0.5F : 1.0F;
  strict_ = shape.strict;
  slices_ = static_cast<std::uint32_t>((tensor_.size() + kSlice - 1) / kSlice);
  summed_ = equal_ = 0;
  Notes& mine = common_.notes[me_];
  mine.summed.store(0, std::memory_order_relaxed);
  for (std::uint32_t slice = 0; slice < kLead; ++slice) {
    const std::uint32_t posted = copyWithChecksum(slot(me_, slice), own(slice));
    mine.posts[slice].store(sealed(posted, slice), std::memory_order_relaxed);
  }
}

PairwiseExchange::Step PairwiseExchange::step() {
  const auto stuck = [this] { return summed_ == std::min(slices_, equal_ + kLead); };
  // No more often than needed: each look fetches lines from the other processor.
  if ((summed_ == 0 || stuck()) && !compare()) return Step::failed;
  if (equal_ == slices_) return Step::agreed;
  if (stuck()) return Step::none;
  return sum() ? Step::summed : Step::failed;
}

// False: the other has other bits, by damage or because it rounds otherwise.
bool PairwiseExchange::compare() {
  const Notes& theirs = common_.notes[1 - me_];
  const std::uint32_t both = std::min(summed_, theirs.summed.load(std::memory_order_acquire));
  for (; equal_ < both; ++equal_) {
    const std::uint32_t at = equal_ % kOpen;
    if (theirs.results[at].load(std::memory_order_relaxed) != results_[at]) return false;
  }
  for (std::uint32_t slice = summed_; slice < equal_ + kLead; ++slice) {
    coming_[slice % kOpen] = theirs.posts[slice % kOpen].load(std::memory_order_relaxed);
  }
  return true;
}

// False: what the other has posted is damaged. Equal results would not prove that it is not: one
// stray write can do the same to the data of both.
bool PairwiseExchange::sum() {
  const std::uint32_t slice = summed_++, next = slice + kLead;
  const auto part = own(slice);
  const Traded sums = trade(
      {part.data(), saved(slice), slot(me_, next), part.size(), own(next), factor_}, widestRows());
  if (sealed(sums.came, slice) != coming_[slice % kOpen]) return false;
  Notes& mine = common_.notes[me_];
  results_[slice % kOpen] = sealed(sums.result, slice);
  mine.results[slice % kOpen].store(results_[slice % kOpen], std::memory_order_relaxed);
  mine.posts[next % kOpen].store(sealed(sums.posted, next), std::memory_order_relaxed);
  mine.summed.store(summed_, std::memory_order_release);
  return true;
}

// The first rank to get here decides how many slices are kept. A rank that has summed nothing knows
// that number and does not write it, because the other may still have to read how an earlier round
// ended.
std::optional<std::uint64_t> PairwiseExchange::breakOff() {
  std::uint64_t kept = 0;
  if (summed_ != 0 && !strict_) {
    const std::uint64_t wish = seq_.value * kMostSlices + std::min(equal_, slices_ - 1);
    std::uint64_t word = common_.kept.load();
    while (word / kMostSlices != seq_.value) {
      if (common_.kept.compare_exchange_weak(word, wish)) word = wish;
    }
    kept = word % kMostSlices;
    if (kept >= slices_ || kept > summed_ || kept + kOpen < summed_) return std::nullopt;
  }
  while (summed_ > kept) {
    const auto part = own(--summed_);
    std::memcpy(part.data(), saved(summed_), part.size());
  }
  return kept * kSlice / sizeof(float);
}

}  // namespace papilio::engine
