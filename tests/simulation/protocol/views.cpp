// Runs view changes among the ranks of a world, with their real sets of live members.
#include <algorithm>

#include "protocol/world.hpp"

namespace papilio::fault::protocol {

// True: the rank may begin its next step.
bool World::vote(Rank rank) {
  Node& node = nodes_[rank.value];
  ViewChange& view_change = *node.view_change;
  const LiveMembers& members = node.machine->liveMembers();
  const auto out = (ContributorSet::firstN(job_.size) - members.in()).ranks();
  view_change.onLiveMembers(members.in(), std::ranges::any_of(out, [&](Rank r) {
                              return members.why(r) != Reason::left;
                            }));
  if (alive(rank) && view_change.look(node.finished)) {
    say(rank, "-> all " + describe(*view_change.announcement()));
    (ContributorSet::firstN(job_.size) - only(rank)).forEach([&](Rank to) {
      send(rank, to, std::nullopt, [this, rank, to, announcement = *view_change.announcement()] {
        nodes_[to.value].view_change->hear(rank, announcement);
      });
    });
  }
  node.machine->onViewChange(clock(rank), view_change.lacks());
  const bool at_boundary = !node.computing && node.next == node.finished + 1;
  const auto boundary = view_change.at(node.finished);
  if (!at_boundary || !boundary || done(rank) || !alive(rank)) return false;
  if (boundary->kind == Boundary::Kind::install) {
    say(rank, "enters the view");
    node.view = boundary->next;
    node.remaining = members.in();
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

}  // namespace papilio::fault::protocol
