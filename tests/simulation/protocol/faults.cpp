// What may befall the ranks of a world.
#include <algorithm>

#include "protocol/world.hpp"

namespace papilio::fault::protocol {

void World::whenAnswering(Rank rank, std::function<void()> action) {
  nodes_[rank.value].answering = std::move(action);
}

void World::kill(Rank rank) {
  if (!alive(rank)) return;
  guilty_.insert(rank);
  say(rank, "is killed");
  nodes_[rank.value].dead = true;
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    const Rank other{r};
    if (other == rank) continue;
    // What it has sent may still come. Where the connection was reset it may be lost.
    Link& link = links_[rank.value * job_.size + r];
    const bool reset = random_.chance(0.3);
    link.broken = reset;
    const Instant last = reset ? queue_.now() : std::max(link.free[0], link.free[1]);
    queue_.at(std::max(queue_.now(), last) + random_.upTo(20ms), [this, rank, other, reset] {
      on(other, [this, rank, other, reset] {
        Machine& machine = *nodes_[other.value].machine;
        reset ? machine.onEnded(clock(other), rank)
              : machine.onGone(clock(other), rank, Reason::dead);
      });
    });
  }
}

void World::leave(Rank rank) {
  Node& node = nodes_[rank.value];
  if (!alive(rank)) return;
  node.left = true;
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    if (Rank{r} == rank) continue;
    const Link& link = links_[rank.value * job_.size + r];
    queue_.at(std::max({queue_.now(), link.free[0], link.free[1]}) + 1us, [this, rank, r] {
      on(Rank{r}, [this, rank, r] {
        if (nodes_[rank.value].view) nodes_[r].view_change->onAhead(rank);
        nodes_[r].machine->onGone(clock(Rank{r}), rank, Reason::left);
      });
    });
  }
}

void World::abort(Rank rank) {
  guilty_.insert(rank);
  queue_.after(1ns, [this, rank] {  // between two events, as the local rank's calls come
    on(rank, [this, rank] {
      Node& node = nodes_[rank.value];
      say(rank, "aborts");
      node.failed = true;
      const RoundError error{ErrorKind::aborted, {}, Reason::none, "", {}, {}};
      for (std::uint64_t seq = node.finished + 1; seq < node.next; ++seq) {
        node.machine->quit(clock(rank), Seq{seq}, error);
      }
      queue_.after(random_.upTo(50ms), [this, rank] { leave(rank); });
    });
  });
}

void World::freeze(Rank rank, Duration length) {
  Node& node = nodes_[rank.value];
  if (!alive(rank) || queue_.now() < node.frozen_until) return;
  guilty_.insert(rank);
  say(rank, "is frozen for " + milliseconds(length));
  const Instant begun = queue_.now();
  node.frozen_until = begun + length;
  queue_.at(node.frozen_until, [this, rank, length] {
    Node& self = nodes_[rank.value];
    if (self.dead) return;
    self.slept += length;
    say(rank, "goes on");
    auto backlog = std::exchange(self.backlog, {});
    const auto paused = [this, rank, length] {
      nodes_[rank.value].machine->onPaused(clock(rank), length);
    };
    // Whatever comes first tells it that it did not run.
    backlog.insert(backlog.begin(), paused);
    for (auto& action : backlog) on(rank, std::move(action));
  });
}

void World::giveUp(Rank rank, Rank peer) {
  guilty_.insert(peer);
  withhold(rank, peer);
  say(rank, "gives up " + std::to_string(peer.value));
  on(rank, [this, rank, peer] { nodes_[rank.value].machine->onLost(clock(rank), peer); });
}

void World::away(Rank rank, Duration length) {
  if (job_.returns) guilty_.insert(rank);
  nodes_[rank.value].pause = length;
}

void World::excuse(Rank rank, Duration length) {
  nodes_[rank.value].machine->excuseUntil(clock(rank) + length);
}

void World::expel(Rank by, const ContributorSet& ranks) {
  on(by,
     [this, by, ranks] { nodes_[by.value].machine->expel(clock(by), ranks, Reason::blacklisted); });
}

void World::wrong(Rank rank) {
  Node& node = nodes_[rank.value];
  if (!alive(rank) || node.next > job_.rounds) return;
  guilty_.insert(rank);
  node.wrong_from = std::min(node.wrong_from, Seq{node.next});
  say(rank, "has another model");
}

void World::slow(Rank from, Rank to, Duration each) {
  links_[from.value * job_.size + to.value].each = each;
}

void World::congest(Rank rank, Duration chunk, Duration stall) {
  guilty_.insert(rank);
  say(rank, "is behind a link that is full");
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    if (!job_.hosts.empty() && job_.hosts[r] == job_.hosts[rank.value]) {
      guilty_.insert(Rank{r});  // it may speak for the host
      continue;
    }
    for (const std::uint32_t at : {rank.value * job_.size + r, r * job_.size + rank.value}) {
      links_[at].chunk = chunk;
      links_[at].stall = stall;
    }
  }
  giveSignsOfLife();
}

// As engines do that wait. The other faults have to be told apart without them.
void World::giveSignsOfLife() {
  for (std::uint32_t link = 0; link < links_.size(); ++link) {
    const Rank from{link / job_.size}, to{link % job_.size};
    if (from == to || !alive(from) || queue_.now() < nodes_[from.value].frozen_until) continue;
    send(from, to, std::nullopt,
         [this, from, to] { nodes_[to.value].machine->onAnswered(clock(to), from); });
  }
  queue_.after(job_.patience / 4, [this] { giveSignsOfLife(); });
}

void World::block(Rank from, Rank to, Duration length, bool data_alone) {
  if (!job_.hosts.empty() && job_.hosts[from.value] == job_.hosts[to.value]) return;
  guilty_.insert(from);
  guilty_.insert(to);
  say(from, "reaches " + std::to_string(to.value) + " no more for " + milliseconds(length) +
                (data_alone ? " (data)" : ""));
  Link& link = links_[from.value * job_.size + to.value];
  for (std::size_t channel = data_alone ? 1 : 0; channel < 2; ++channel) {
    link.blocked_until[channel] = std::max(link.blocked_until[channel], queue_.now() + length);
  }
  if (length > kBreak) queue_.after(kBreak, [this, from, to] { breaks(from, to); });
}

}  // namespace papilio::fault::protocol
