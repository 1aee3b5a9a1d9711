#include "engine/group/views.hpp"

namespace papilio::engine {

Views::Views(GroupContext& group)
    : group_(group),
      ballot_(group.config.rank, group.machine->members().all(), group.config.options.quorum,
              group.config.options.miners) {
  group.shared->boundaries = group.config.boundaries;
}

// The rank counts its boundary before it looks at `asks`; here `asks` is set before the count is
// read. So a boundary that was not counted here will ask.
void Views::look() {
  group_.shared->asks = true;
  if (ballot_.look(group_.shared->boundaries.load())) {
    group_.joined.forEach([&](Rank to) { group_.sendControl(to, *ballot_.word()); });
  }
  group_.shared->asks = ballot_.asks();
  if (idle() && !waiting_) return;
  group_.machine.tell<&fault::Machine::onBallot>(group_.host.now(), ballot_.lacks());
  if (const auto boundary = ballot_.at(step_)) answer(*boundary);
}

void Views::answer(const Boundary& boundary) {
  until_ = kNever;
  if (const auto waiting = std::exchange(waiting_, nullptr)) waiting(boundary);
}

void Views::onBoundary(std::uint64_t step, std::function<void(const Boundary&)> answer) {
  abort();  // two threads at once: the older one loses
  waiting_ = std::move(answer);
  step_ = step;
  until_ = deadlineAfter(group_.host.now(), group_.config.options.timeout);
  look();
}

void Views::want(std::vector<Party> parties) {
  ballot_.want(std::move(parties));
  look();
}

// Nothing was sent to it before.
void Views::onJoin(Rank rank) {
  if (ballot_.word()) group_.sendControl(rank, *ballot_.word());
}

void Views::onWord(Rank from, const msg::Next& word) {
  ballot_.hear(from, word);
  look();
}

void Views::onAhead(Rank rank) {
  ballot_.onAhead(rank);
  look();
}

void Views::onRoster(const fault::effect::RosterChanged& roster) {
  ballot_.onRoster(roster.in, roster.misses);
  look();
}

void Views::tick() {
  if (group_.host.now() >= until_) answer({Boundary::Kind::undecided, {}, ballot_.lacks()});
}

}  // namespace papilio::engine
