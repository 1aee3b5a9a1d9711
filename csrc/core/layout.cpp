#include "core/layout.hpp"

#include <algorithm>

namespace papilio {
namespace {

// TCP goes through the kernel in packets of a little less than 64 KiB, and a small one costs nearly
// what a full one does. With 256 KiB and a header, every message would have a fifth.
constexpr std::uint32_t kFourPackets = 252 * 1024;

std::uint64_t roundUp(std::uint64_t value, std::uint64_t step) {
  return (value + step - 1) / step * step;
}

std::uint64_t alignment(std::size_t element_size) {
  return std::max<std::uint64_t>(1, kAlignBytes / element_size);
}

}  // namespace

std::uint64_t shardElements(std::uint64_t numel, std::size_t element_size, std::uint32_t members) {
  return roundUp((numel + members - 1) / members, alignment(element_size));
}

std::uint32_t maxChunkBytes(std::uint32_t n, bool near) {
  if (n <= 16) return near ? kMaxChunkBytes : kFourPackets;
  if (n <= 32) return 128 * 1024;
  return 64 * 1024;
}

Layout::Layout(std::uint64_t numel, std::size_t element_size, std::uint32_t n, Seq seq,
               const ContributorSet& absent, Codec codec, bool near)
    : numel_(numel),
      element_size_(element_size),
      codec_(codec),
      n_(n),
      absent_(absent),
      all_present_(absent.empty()) {
  const std::uint32_t parts = n - absent.count();
  small_ = sole_ = totalPayload() <= kSmallBytes;
  if (small_) {
    sole_owner_ = ownerOf(static_cast<std::uint32_t>(seq.value % parts));
    chunk_elems_ = numel;
    chunk_count_ = numel == 0 ? 0 : 1;
    return;
  }
  // The codec's blocks then lie alike in every layout, so a result can be encoded again as a whole.
  const std::uint64_t align = codec == Codec::raw ? alignment(element_size) : kCodecBlock;
  cut(roundUp(shardElements(numel, element_size, parts), align), align, near);
}

// With one chunk, a reducer that fails while it returns would leave some ranks with all of its
// shard, and nothing against it. Rounded up: a tiny further one would cost a message and a credit.
void Layout::cut(std::uint64_t shard, std::uint64_t align, bool near) {
  const std::uint64_t per_shard = near ? 2 : 4;
  shard_elems_ = shard;
  chunk_elems_ =
      std::clamp<std::uint64_t>(roundUp((shard_elems_ + per_shard - 1) / per_shard, align),
                                elementsWithin(codec_, element_size_, 64 * 1024),
                                elementsWithin(codec_, element_size_, maxChunkBytes(n_, near)));
  chunks_per_shard_ = static_cast<std::uint32_t>((shard_elems_ + chunk_elems_ - 1) / chunk_elems_);
  for (std::uint32_t r = 0; r < n_; ++r) chunk_count_ += shardChunks(Rank{r}).count;
}

Layout Layout::of(const RoundShape& shape, std::uint32_t n, Seq seq, const ContributorSet& absent,
                  bool near, const LinkPlan* plan) {
  const std::size_t element = papilio::elementSize(shape.dtype);
  if (sums(shape.kind)) {
    Layout out(shape.numel, element, n, seq, absent, shape.codec, near);
    if (plan != nullptr) out.follow(*plan, seq);
    return out;
  }
  const bool pieces = shape.kind != OpKind::broadcast;
  Layout out;
  out.numel_ = pieces ? shape.numel * n : shape.numel;
  out.element_size_ = element;
  out.n_ = n;
  out.small_ = false;
  out.sole_ = !pieces;
  out.sole_owner_ = Rank{shape.root};
  if (shape.kind == OpKind::gather) out.second_ = Rank{shape.root};
  if (shape.kind == OpKind::broadcast) out.second_ = Rank{0};
  if (shape.numel != 0) out.cut(shape.numel, 1, near);
  return out;
}

// All chunks are equally large, and each belongs to the share in which it begins.
void Layout::follow(const LinkPlan& plan, Seq seq) {
  if (small_) {
    constexpr std::uint64_t kGoldenStep = 40503;  // visits the shares evenly
    sole_owner_ = plan.ownerAt(seq.value * kGoldenStep % LinkPlan::kWhole);
    return;
  }
  shares_ = &plan;
  chunk_elems_ = elementsWithin(codec_, element_size_, plan.chunk_bytes);
  chunk_count_ = static_cast<std::uint32_t>((numel_ + chunk_elems_ - 1) / chunk_elems_);
}

std::uint32_t Layout::firstChunkAt(std::uint64_t position) const {
  return static_cast<std::uint32_t>((position * chunk_count_ + LinkPlan::kWhole - 1) /
                                    LinkPlan::kWhole);
}

// The other reducers divide a lost shard in proportion to their shares.
Succession Layout::successionByShare(ChunkIndex chunk) const {
  const Rank owner = this->owner(chunk);
  const Span shard = shardChunks(owner);
  const std::uint64_t end = shares_->ends[owner.value];
  const std::uint64_t others = LinkPlan::kWhole - (end - shares_->start(owner));
  if (others == 0) return {owner, 0, n_};
  const std::uint64_t offset = others * (chunk.value - shard.first) / shard.count;
  const Rank next = shares_->ownerAt((end + offset) % LinkPlan::kWhole);
  return {owner, (next.value + n_ - owner.value - 1) % n_, n_};
}

// The member that is the part-th of those present.
Rank Layout::ownerOf(std::uint32_t part) const {
  if (all_present_) return Rank{part};
  Rank rank{0};
  while (absent_.contains(rank) || part-- != 0) ++rank.value;
  return rank;
}

Rank Layout::owner(ChunkIndex chunk) const {
  if (shares_ != nullptr) {
    const std::uint64_t index = chunk.value % chunk_count_;
    return shares_->ownerAt(index * LinkPlan::kWhole / chunk_count_);
  }
  return sole_ ? sole_owner_ : ownerOf(chunk.value / chunks_per_shard_);
}

Succession Layout::succession(ChunkIndex chunk) const {
  if (shares_ != nullptr) return successionByShare(chunk);
  const Rank owner = this->owner(chunk);
  if (small_) return {owner, 0, n_};
  if (second_) {
    const std::uint32_t distance = (second_->value + n_ - owner.value) % n_;
    return {owner, distance == 0 ? 0 : distance - 1, n_};
  }
  const Span shard = shardChunks(owner);
  return {owner, (chunk.value - shard.first) * (n_ - 1) / shard.count, n_};
}

ElementRange Layout::range(ChunkIndex chunk) const {
  if (small_) return {0, numel_};
  if (shares_ != nullptr) return partOf(numel_, chunk_elems_, chunk.value);
  const ElementRange shard =
      partOf(numel_, shard_elems_, sole_ ? 0 : chunk.value / chunks_per_shard_);
  const ElementRange within = partOf(shard.size(), chunk_elems_, chunk.value % chunks_per_shard_);
  return {shard.start + within.start, shard.start + within.stop};
}

Layout::Span Layout::shardChunks(Rank rank) const {
  if (shares_ != nullptr) {
    const std::uint32_t first = firstChunkAt(shares_->start(rank));
    return {first, firstChunkAt(shares_->ends[rank.value]) - first};
  }
  if (sole_) {
    return rank == sole_owner_ ? Span{0, small_ ? chunk_count_ : chunks_per_shard_} : Span{0, 0};
  }
  std::uint32_t part = rank.value;
  if (!all_present_) {
    if (absent_.contains(rank)) return {0, 0};
    absent_.forEach([&](Rank gone) { part -= gone < rank ? 1 : 0; });
  }
  const std::uint64_t size = partOf(numel_, shard_elems_, part).size();
  const auto count = static_cast<std::uint32_t>((size + chunk_elems_ - 1) / chunk_elems_);
  return {part * chunks_per_shard_, count};
}

}  // namespace papilio
