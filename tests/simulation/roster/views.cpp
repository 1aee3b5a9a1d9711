// The ballot on the next view among the ranks of a world, on their real rosters.
#include <algorithm>

#include "roster/world.hpp"

namespace papilio::fault::roster {

// True: the rank may begin its next step.
bool World::vote(Rank rank) {
  Node& node = nodes_[rank.value];
  Ballot& ballot = *node.ballot;
  const Roster& roster = node.machine->roster();
  const auto out = (ContributorSet::firstN(job_.size) - roster.in()).ranks();
  ballot.onRoster(roster.in(),
                  std::ranges::any_of(out, [&](Rank r) { return roster.why(r) != Reason::left; }));
  if (alive(rank) && ballot.look(node.finished)) {
    say(rank, "-> all " + describe(*ballot.word()));
    (ContributorSet::firstN(job_.size) - only(rank)).forEach([&](Rank to) {
      send(rank, to, std::nullopt,
           [this, rank, to, word = *ballot.word()] { nodes_[to.value].ballot->hear(rank, word); });
    });
  }
  node.machine->onBallot(clock(rank), ballot.lacks());
  const bool at_boundary = !node.computing && node.next == node.finished + 1;
  const auto boundary = ballot.at(node.finished);
  if (!at_boundary || !boundary || done(rank) || !alive(rank)) return false;
  if (boundary->kind == Boundary::Kind::install) {
    say(rank, "enters the view");
    node.view = boundary->next;
    node.remaining = roster.in();
    queue_.after(job_.patience, [this, rank] { on(rank, [this, rank] { leave(rank); }); });
  } else if (boundary->kind != Boundary::Kind::pass) {
    node.failed = true;
    if (!guilty(rank)) fail("rank " + std::to_string(rank.value) + " did nothing, and is expelled");
  }
  return !done(rank);
}

bool World::changedView() const {
  return std::ranges::any_of(nodes_, [](const Node& node) { return node.view.has_value(); });
}

void World::checkViews() {
  std::optional<NextView> first;
  for (const Node& node : nodes_) {
    if (!node.view) continue;
    if (!first) first = node.view;
    if (node.view != first)
      fail("two views: " + describe(*first) + ", and " + describe(*node.view));
    if (node.view->step != node.finished) fail("a view is entered after its beginning");
  }
}

}  // namespace papilio::fault::roster
