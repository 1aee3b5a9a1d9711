// Which rank holds and averages which range of a tensor. It is a pure function of the nodes and the
// tensor's size.
//
// The ranks of a node hold equal *slices*. A *stripe* is a range that lies within one slice of
// every node, so nodes of different sizes work together. It has one *piece* per node, which that
// node's holder averages.
#pragma once

#include <cstdint>
#include <vector>

#include "core/layout.hpp"
#include "fault/attempt_vote.hpp"

namespace papilio::slices {

struct Stripe {
  ElementRange range;
  std::vector<Rank> holders;  // by node
  ElementRange piece(std::size_t node) const;
};

class Plan {
 public:
  Plan(fault::Nodes nodes, Rank me);

  const fault::Nodes& nodes() const { return nodes_; }
  Rank me() const { return me_; }
  std::size_t node() const { return node_; }  // of this rank
  std::uint32_t nodeSize() const { return nodes_[node_].ranks.count(); }
  ContributorSet siblings() const { return nodes_[node_].ranks - only(me_); }
  // The ranks of other nodes that can share a stripe with this one. The relation is symmetric.
  ContributorSet peers() const;

  // The elements that are averaged: the tensor's, and zeros up to the alignment.
  static std::uint64_t alignedSize(std::uint64_t numel);
  // All slices of this node together. They have further zeros, because NCCL needs equal sizes.
  static std::uint64_t paddedSize(std::uint64_t numel, std::uint32_t node_size);
  std::uint64_t paddedSize(std::uint64_t numel) const { return paddedSize(numel, nodeSize()); }
  ElementRange slice(std::uint64_t numel) const;
  // The part of the slice that is averaged. It may be empty.
  ElementRange usedSlice(std::uint64_t numel) const;
  // The stripes of this rank, each with at most `most` elements, which must be a multiple of the
  // alignment. All holders of two stripes put them in the same order. That order alternates between
  // different sets of holders, so that the ranks of unequal nodes do not wait for each other in
  // turn.
  std::vector<Stripe> stripes(std::uint64_t numel, std::uint64_t most) const;

 private:
  fault::Nodes nodes_;
  std::vector<std::vector<Rank>> ranks_;  // by node
  Rank me_;
  std::size_t node_ = 0;
  std::size_t index_ = 0;  // within the node
};

}  // namespace papilio::slices
