// What this rank knows of every member of the group: is it there, and if not, why.
#pragma once

#include <array>
#include <optional>

#include "core/layout.hpp"
#include "fault/options.hpp"
#include "fault/validation/blacklist.hpp"

namespace papilio::fault {

struct Member {
  std::optional<Incarnation> incarnation;  // once it has joined
  Reason gone = Reason::none;              // nothing will come from it any more
  double lag = 0;                          // seconds behind the median, a moving average
};

class Members {
 public:
  Members(std::uint32_t n, Rank me, const GroupOptions& options)
      : n_(n), me_(me), near_(options.near), miners_(options.miners), present_(slots()) {
    at(me).incarnation = Incarnation{};
  }
  // Slots that have no process in this view, and why; before anything else.
  void leaveOut(const ContributorSet& absent, Reason why);
  // The members that have missed steps of the job; see outvoted().
  void setReturned(const ContributorSet& ranks) { returned_ = ranks; }
  const ContributorSet& returned() const { return returned_; }
  void onGone(Rank rank, Reason why) {
    present_.erase(rank);
    at(rank).gone = why;
  }

  // How the members cut a tensor of that round.
  Layout layoutOf(const RoundShape& shape, Seq seq) const {
    return Layout::of(shape, n_, seq, absent_ | miners_, near_, plans_.at(seq));
  }
  LinkPlans& plans() { return plans_; }
  std::uint32_t size() const { return n_; }
  Rank me() const { return me_; }
  ContributorSet slots() const { return ContributorSet::firstN(n_); }
  ContributorSet all() const { return slots() - absent_; }    // of this view
  const ContributorSet& present() const { return present_; }  // not gone, self included
  Member& at(Rank rank) { return members_[rank.value]; }
  const Member& at(Rank rank) const { return members_[rank.value]; }
  Blacklist& blacklist() { return blacklist_; }
  const Blacklist& blacklist() const { return blacklist_; }

  bool gone(Rank rank) const { return !present_.contains(rank); }
  bool joining(Rank rank) const { return !gone(rank) && !at(rank).incarnation; }
  Reason goneReason(Rank rank) const { return at(rank).gone; }
  Reason blameFor(Rank rank) const;  // why it is missing from a result
  PeerState state(Rank rank) const;

 private:
  std::uint32_t n_;
  Rank me_;
  bool near_;
  ContributorSet miners_;
  ContributorSet absent_;
  ContributorSet present_;
  ContributorSet returned_;
  std::array<Member, kMaxRanks> members_;
  Blacklist blacklist_;
  LinkPlans plans_;
};

}  // namespace papilio::fault
