#include "engine/group/views.hpp"

namespace papilio::engine {

Views::Views(GroupContext& group)
    : group_(group),
      view_change_(group.config.rank, group.machine->members().all(), group.config.options.quorum,
                   group.config.options.miners) {
  group.shared->boundaries = group.config.boundaries;
}

// The rank counts its boundary before it looks at `asks`; here `asks` is set before the count is
// read. So a boundary that was not counted here will ask.
void Views::look() {
  group_.shared->asks = true;
  if (view_change_.look(group_.shared->boundaries.load())) {
    group_.joined.forEach([&](Rank to) { group_.sendControl(to, *view_change_.announcement()); });
  }
  group_.shared->asks = view_change_.asks();
  if (idle() && !waiting_) return;
  group_.machine.tell<&fault::Machine::onViewChange>(group_.host.now(), view_change_.lacks());
  if (const auto boundary = view_change_.at(step_)) answer(*boundary);
}

void Views::answer(const Boundary& boundary) {
  until_ = kNever;
  if (auto waiting = std::exchange(waiting_, nullptr)) waiting(boundary);
}

void Views::onBoundary(std::uint64_t step, std::move_only_function<void(const Boundary&)> answer) {
  abort();  // two threads at once: the older one loses
  waiting_ = std::move(answer);
  step_ = step;
  until_ = deadlineAfter(group_.host.now(), group_.config.options.timeout);
  look();
}

void Views::want(std::vector<Party> parties) {
  view_change_.want(std::move(parties));
  look();
}

// Nothing was sent to it before.
void Views::onJoin(Rank rank) {
  if (view_change_.announcement()) group_.sendControl(rank, *view_change_.announcement());
}

void Views::onAnnouncement(Rank from, const msg::Next& announcement) {
  view_change_.hear(from, announcement);
  look();
}

void Views::onAhead(Rank rank) {
  view_change_.onAhead(rank);
  look();
}

void Views::onLiveMembers(const fault::effect::LiveMembersChanged& live_members) {
  view_change_.onLiveMembers(live_members.in, live_members.misses);
  look();
}

void Views::tick() {
  if (group_.host.now() >= until_) answer({Boundary::Kind::undecided, {}, view_change_.lacks()});
}

}  // namespace papilio::engine
