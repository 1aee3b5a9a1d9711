// Decides which view follows this one (fault/README.md). It works like a round with one chunk,
// whose reducer is the lowest rank. It has no clock, and does not decide who is alive. Call look()
// after each event.
//
// The local rank reaches a *boundary* between two training steps, counted from 1. A rank that has
// made its announcement passes no boundary until it has the view. The view begins after all
// boundaries that any rank has reached.
//
// A miner only announces its boundary, and takes the view that all validators have.
#pragma once

#include <map>
#include <optional>

#include "core/control_message.hpp"
#include "fault/members.hpp"

namespace papilio::fault {

class ViewChange {
 public:
  // `members`: of the present view.
  ViewChange(Rank me, const ContributorSet& members, Quorum quorum,
             const ContributorSet& miners = {})
      : me_(me), members_(members), in_(members), miners_(miners), quorum_(quorum) {}

  // Takes the live members, and whether a member is missing that has not left in order.
  void onLiveMembers(const ContributorSet& in, bool misses) {
    in_ = in;
    misses_ = misses && !miners_.contains(me_);
  }
  // These processes ask for slots, and are connected. It replaces the earlier ones.
  void want(std::vector<Party> parties) { wants_ = std::move(parties); }
  void hear(Rank from, const msg::Next& announcement);
  void onAhead(Rank rank);  // it has left for another view
  // The local rank has reached so many boundaries. Returns true if announcement() has changed, and
  // must be sent to all.
  bool look(std::uint64_t reached);

  const std::optional<msg::Next>& announcement() const { return announcement_; }
  // Else every boundary passes.
  bool asks() const { return announcement_ || misses_ || !ahead_.empty() || !in_.contains(me_); }
  // For the rank that stands at that boundary; nothing: it has to wait.
  std::optional<Boundary> at(std::uint64_t step) const;
  // Returns the ranks for which this one waits. The coordinator finds out whether they live.
  ContributorSet lacks() const;

 private:
  bool behind() const;
  bool needed(std::uint64_t reached) const;
  ContributorSet validators() const { return in_ - miners_; }
  bool quorate() const {
    return quorum_ == Quorum::live || 2 * validators().count() > (members_ - miners_).count();
  }
  std::optional<NextView> confirmed() const;
  std::vector<Joiner> joiners() const;
  std::optional<NextView> make() const;

  Rank me_;
  ContributorSet members_;
  ContributorSet in_;
  ContributorSet miners_;
  Quorum quorum_;
  bool misses_ = false;
  ContributorSet ahead_;
  std::vector<Party> wants_;
  std::optional<msg::Next> announcement_;    // of this rank
  std::map<Rank, msg::Next> announcements_;  // the newest of each other validator
  std::map<Rank, std::uint64_t> miners_reached_;
};

}  // namespace papilio::fault
