// Who is in the next view of a group: the machine of the ballot (fault/view_change.hpp), and the
// rank that stands at a boundary.
#pragma once

#include <functional>

#include "engine/group/context.hpp"
#include "fault/view_change.hpp"

namespace papilio::engine {

class Views {
 public:
  explicit Views(GroupContext& group);

  // `answer` runs once, here or later.
  void onBoundary(std::uint64_t step, std::function<void(const Boundary&)> answer);
  void abort() { answer({Boundary::Kind::ended, {}, {}}); }
  void want(const Joiner& joiner);
  void unwant(const Joiner& joiner);

  void onBallot(Rank from, const msg::Ballot& ballot);
  void onLeave(Rank from, const msg::Leave& leave);
  void onGone(Rank rank, fault::Reason reason);  // as this process sees it
  void onOut(Rank rank, fault::Reason reason);   // by the roster
  void tick();

  Time nextDeadline() const { return machine_.nextDeadline(); }
  bool idle() const { return !machine_.engaged(); }

 private:
  using Gone = fault::ViewChange::Gone;
  void tell(const std::function<void(Time now, std::uint64_t reached)>& event);
  void tellGone(Rank rank, Gone how);
  void answer(const Boundary& boundary);
  void perform(const fault::view::SendControl& e) { group_.sendControl(e.to, e.ballot); }
  void perform(const fault::view::Pass&) { answer({}); }
  void perform(const fault::view::Install& e) { answer({Boundary::Kind::install, e.next, {}}); }
  void perform(const fault::view::Expelled& e) { answer({Boundary::Kind::expelled, e.next, {}}); }
  void perform(const fault::view::Undecided& e) {
    answer({Boundary::Kind::undecided, {}, e.silent});
  }

  GroupContext& group_;
  fault::ViewChange machine_;
  std::function<void(const Boundary&)> waiting_;  // the local rank
};

}  // namespace papilio::engine
