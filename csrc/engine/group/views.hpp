// Decides the members of a group's next view. It runs the view change
// (fault/membership/view_change.hpp), and replies to the local rank at a step boundary.
#pragma once

#include <functional>

#include "engine/group/context.hpp"
#include "fault/membership/view_change.hpp"

namespace papilio::engine {

class Views {
 public:
  explicit Views(GroupContext& group);

  // `answer` runs once, here or later.
  void onBoundary(std::uint64_t step, std::move_only_function<void(const Boundary&)> answer);
  void abort() { answer({Boundary::Kind::ended, {}, {}}); }
  void want(std::vector<Party> parties);

  void onJoin(Rank rank);
  void onAnnouncement(Rank from, const msg::Next& announcement);
  void onAhead(Rank rank);
  void onLiveMembers(const fault::effect::LiveMembersChanged& live_members);
  void tick();

  Time nextDeadline() const { return until_; }
  bool idle() const { return !view_change_.announcement(); }

 private:
  void look();
  void answer(const Boundary& boundary);

  GroupContext& group_;
  fault::ViewChange view_change_;
  std::move_only_function<void(const Boundary&)> waiting_;  // the local rank …
  std::uint64_t step_ = 0;                                  // … at that boundary
  Time until_ = kNever;
};

}  // namespace papilio::engine
