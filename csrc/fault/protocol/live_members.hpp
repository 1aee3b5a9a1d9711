// The live members of a view, and the reasons why the others were removed. The set only shrinks: an
// evicted rank returns as a new member, with the state of an old one.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/layout.hpp"
#include "fault/protocol/relays.hpp"
#include "fault/report.hpp"

namespace papilio::fault::protocol {

class LiveMembers {
 public:
  LiveMembers(Rank me, std::uint32_t size, const ContributorSet& miners = {})
      : me_(me), in_(ContributorSet::firstN(size)), miners_(miners), why_(size, Reason::none) {}

  Rank me() const { return me_; }
  const ContributorSet& in() const { return in_; }
  const ContributorSet& miners() const { return miners_; }  // including evicted ones
  bool isMiner(Rank rank) const { return miners_.contains(rank); }
  ContributorSet validators() const { return in_ - miners_; }
  std::uint32_t size() const { return static_cast<std::uint32_t>(why_.size()); }
  Reason why(Rank rank) const { return why_[rank.value]; }  // none: it is in
  // Returns false if the rank was removed before.
  bool remove(Rank rank, Reason why) {
    if (!in_.contains(rank)) return false;
    in_.erase(rank);
    why_[rank.value] = why;
    return true;
  }
  // Whose data is not to count in what this rank makes; they get results like everybody.
  void mute(const ContributorSet& ranks) { muted_ = ranks; }
  const ContributorSet& muted() const { return muted_; }
  void setRelays(Relays relays) { relays_ = std::move(relays); }
  const Relays& relays() const { return relays_; }
  // The first of that order that is in, and none of these.
  Rank first(const Succession& order, const ContributorSet& but) const {
    for (std::uint32_t k = 0; k < order.size(); ++k) {
      if (in_.contains(order.at(k)) && !but.contains(order.at(k))) return order.at(k);
    }
    return me_;
  }

 private:
  Rank me_;
  ContributorSet in_;
  ContributorSet miners_;
  ContributorSet muted_;
  std::vector<Reason> why_;
  Relays relays_;
};

}  // namespace papilio::fault::protocol
