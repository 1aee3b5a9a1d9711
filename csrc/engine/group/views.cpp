#include "engine/group/views.hpp"

namespace papilio::engine {

namespace {

fault::ViewChange::Config viewConfig(const GroupContext& group) {
  fault::ViewChange::Config out;
  out.me = group.config.rank;
  out.members = ContributorSet::firstN(group.config.size) - group.config.absent;
  out.quorum = group.config.options.quorum;
  out.patience = group.config.options.patience;
  out.seed = group.incarnation.value;
  return out;
}

}  // namespace

Views::Views(GroupContext& group) : group_(group), machine_(viewConfig(group)) {
  group.shared->boundaries = group.config.boundaries;
}

// The rank counts its boundary before it looks at `asks`; here `asks` is set before the count is
// read. So a boundary that was not counted here will ask.
void Views::tell(const std::function<void(Time, std::uint64_t)>& event) {
  group_.shared->asks = true;
  event(group_.host.now(), group_.shared->boundaries.load());
  for (auto effects = machine_.takeEffects(); !effects.empty(); effects = machine_.takeEffects()) {
    for (const auto& effect : effects) std::visit([&](const auto& e) { perform(e); }, effect);
  }
  group_.shared->asks = machine_.asks();
}

void Views::answer(const Boundary& boundary) {
  if (const auto waiting = std::exchange(waiting_, nullptr)) waiting(boundary);
}

void Views::onBoundary(std::uint64_t step, std::function<void(const Boundary&)> answer) {
  abort();  // two threads at once: the older one loses
  waiting_ = std::move(answer);
  tell([&](Time now, std::uint64_t) { machine_.onBoundary(now, step); });
}

void Views::want(const Joiner& joiner) {
  tell([&](Time now, std::uint64_t) { machine_.want(now, joiner); });
}

void Views::unwant(const Joiner& joiner) {
  tell([&](Time, std::uint64_t) { machine_.unwant(joiner); });
}

void Views::onBallot(Rank from, const msg::Ballot& ballot) {
  tell([&](Time now, std::uint64_t reached) { machine_.control(now, from, ballot, reached); });
}

void Views::tellGone(Rank rank, Gone how) {
  tell([&](Time now, std::uint64_t reached) { machine_.onGone(now, rank, how, reached); });
}

// Who has gone on to the next view still has its vote: this rank may have missed the decision.
void Views::onLeave(Rank from, const msg::Leave& leave) {
  tellGone(from, leave.for_next_view ? Gone::ahead : Gone::left);
}

void Views::onGone(Rank rank, fault::Reason reason) {
  const bool dead = reason == fault::Reason::dead;
  tellGone(rank, dead ? Gone::dead : reason == fault::Reason::left ? Gone::left : Gone::away);
}

// Most have agreed on that: it has no say in who is in the next view, and can ask to be let in.
void Views::onOut(Rank rank, fault::Reason reason) {
  if (reason != fault::Reason::dead && reason != fault::Reason::left) tellGone(rank, Gone::dead);
}

void Views::tick() {
  if (group_.host.now() < nextDeadline()) return;
  tell([&](Time now, std::uint64_t reached) { machine_.tick(now, reached); });
}

}  // namespace papilio::engine
