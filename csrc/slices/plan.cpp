#include "slices/plan.hpp"

#include <algorithm>
#include <map>

#include "slices/device.hpp"

namespace papilio::slices {

namespace {

// The size of each of `parts` aligned parts that cover `total` elements.
std::uint64_t partSize(std::uint64_t total, std::uint64_t parts) {
  return Plan::alignedSize((total + parts - 1) / parts);
}

ElementRange partWithin(const ElementRange& whole, std::uint64_t parts, std::uint64_t index) {
  const ElementRange part = partOf(whole.size(), partSize(whole.size(), parts), index);
  return {whole.start + part.start, whole.start + part.stop};
}

}  // namespace

ElementRange Stripe::piece(std::size_t node) const {
  return partWithin(range, holders.size(), node);
}

Plan::Plan(fault::Nodes nodes, Rank me) : nodes_(std::move(nodes)), me_(me) {
  for (const fault::Node& node : nodes_) {
    if (node.ranks.contains(me)) {
      node_ = ranks_.size();
      index_ = (node.ranks & ContributorSet::firstN(me.value)).count();
    }
    ranks_.push_back(node.ranks.ranks());
  }
}

ContributorSet Plan::peers() const {
  ContributorSet peers;
  for (std::size_t node = 0; node < nodes_.size(); ++node) {
    if (node == node_) continue;
    const bool same_slices = ranks_[node].size() == nodeSize();
    peers = peers | (same_slices ? only(ranks_[node][index_]) : nodes_[node].ranks);
  }
  return peers;
}

std::uint64_t Plan::alignedSize(std::uint64_t numel) {
  return (numel + kAlignment - 1) / kAlignment * kAlignment;
}

std::uint64_t Plan::paddedSize(std::uint64_t numel, std::uint32_t node_size) {
  return node_size * partSize(numel, node_size);
}

ElementRange Plan::slice(std::uint64_t numel) const {
  return partOf(paddedSize(numel), partSize(numel, nodeSize()), index_);
}

ElementRange Plan::usedSlice(std::uint64_t numel) const {
  return partOf(alignedSize(numel), partSize(numel, nodeSize()), index_);
}

std::vector<Stripe> Plan::stripes(std::uint64_t numel, std::uint64_t most) const {
  const ElementRange own = usedSlice(numel);
  std::multimap<double, Stripe> by_progress;
  for (std::uint64_t start = own.start; start < own.stop;) {
    ElementRange common{start, own.stop};
    std::vector<Rank> holders;
    for (const std::vector<Rank>& ranks : ranks_) {
      const std::uint64_t each = partSize(numel, ranks.size());
      holders.push_back(ranks[start / each]);
      common.stop = std::min(common.stop, (start / each + 1) * each);
    }
    const std::uint64_t count = (common.size() + most - 1) / most;
    for (std::uint64_t index = 0; index < count; ++index) {
      const ElementRange range = partWithin(common, count, index);
      const double progress = static_cast<double>(index) / static_cast<double>(count);
      if (range.size() != 0) by_progress.emplace(progress, Stripe{range, holders});
    }
    start = common.stop;
  }
  std::vector<Stripe> stripes;
  for (auto& [progress, stripe] : by_progress) stripes.push_back(std::move(stripe));
  return stripes;
}

}  // namespace papilio::slices
