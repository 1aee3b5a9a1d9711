#include "sim/world.hpp"

#include <algorithm>
#include <set>

#include "sim/words.hpp"

namespace papilio::sim {

namespace {
constexpr Duration kPace = 20ms;  // of rounds after the healing
constexpr Duration kTerm = 6s;    // after which every ban is over (faults.cpp)
}  // namespace

World::World(Workload work, std::uint64_t seed, bool tracing)
    : work_(std::move(work)),
      random_(seed),
      network_(queue_, random_, work_.size()),
      hosts_(queue_, random_, work_),
      checker_(work_),
      tracing_(tracing) {
  for (std::uint32_t r = 0; r < work_.size(); ++r) {
    nodes_.push_back(std::make_unique<Node>(
        Surroundings{queue_, network_, random_, work_, *this, hosts_}, Rank{r}));
  }
}

void World::crash(Rank rank, Duration evidence_after, const std::map<Rank, Duration>& told) {
  Node& victim = node(rank);
  if (!victim.alive()) return;
  if (!victim.through()) ++fired_;
  checker_.mark(rank);
  victim.crash();
  queue_.after(evidence_after, [this, rank] { hosts_.onGone(rank); });
  for (auto& other : nodes_) {
    if (other->rank() == rank) continue;
    const Duration chance = evidence_after + random_.upTo(evidence_after);
    const auto exactly = told.find(other->rank());
    queue_.after(exactly == told.end() ? chance : exactly->second, [&other = *other, rank] {
      other.onGone(rank, Reason::dead, "process ended (exit seen by pidfd)");
    });
  }
}

void World::pause(Rank rank, Duration length) {
  if (node(rank).state() != Node::State::running) return;
  if (!node(rank).through()) ++fired_;
  checker_.mark(rank);
  node(rank).pause();
  queue_.after(length, [this, rank] { node(rank).resume(); });
}

void World::leave(Rank rank) {
  checker_.mark(rank);
  if (!node(rank).through()) ++fired_;
  node(rank).leave();
  hosts_.onGone(rank);
}

void World::block(Rank from, Rank to, Duration length) {
  if (healed_) return;
  checker_.mark(from);
  checker_.mark(to);
  ++fired_;
  if (tracing_) trace(from, "can no longer reach " + std::to_string(to.value));
  network_.block(from, to);
  queue_.after(length, [this, from, to] { network_.unblock(from, to); });
}

void World::slowLink(Rank from, Rank to, double bytes_per_second) {
  checker_.mark(from);
  checker_.mark(to);  // it enters the next round late because of it
  ++fired_;
  network_.setRate(from, to, bytes_per_second);
}

void World::onEnter(Rank rank, Seq seq, Duration delay, std::function<void()> action) {
  triggers_.emplace(std::pair{rank, seq}, std::pair{delay, std::move(action)});
}

bool World::run(std::uint64_t most_events) {
  for (auto& node : nodes_) {
    queue_.after(random_.upTo(1ms), [&node = *node] { node.start(); });
  }
  std::uint64_t events = 0;
  while (queue_.step()) {
    if (++events > most_events) {
      checker_.fail("the world does not come to rest");
      return false;
    }
  }
  for (const auto& node : nodes_) {
    if (node->state() == Node::State::running) checker_.quiescent(*node);
  }
  std::set<Rank> survivors;
  for (const auto& node : nodes_) {
    const bool lives = node->state() == Node::State::running;
    if (lives && !node->stopped() && !node->out()) survivors.insert(node->rank());
  }
  checker_.checkAgreement(survivors);
  if (calm_) checkCalm();
  return true;
}

void World::heal() {
  healed_ = queue_.now();
  if (tracing_) lines_.push_back("--- all faults are healed");
  network_.heal();
  hosts_.disturb(false);
  for (auto& rank : work_.ranks) rank.lag.clear();
  for (auto& node : nodes_) node->resume();
  for (Seq seq = calm_->begins; seq <= calm_->ends; seq = Seq{seq.value + 1}) {
    const Duration bans = seq >= calm_->whole ? kTerm : Duration{};
    work_.not_before[seq] = *healed_ + bans + (seq.value - calm_->begins.value) * kPace;
  }
}

void World::checkCalm() {
  if (!healed_) return;  // nobody came that far
  const auto missing = notWhole(*this, calm_->whole, membersLeft(*this));
  for (std::size_t i = 0; i < missing.size() && i < 3; ++i) {
    checker_.fail(missing[i] + "; all faults had ended at " +
                  std::to_string(toSeconds(healed_->time_since_epoch())) + " s, in seq " +
                  std::to_string(calm_->begins.value));
  }
}

void World::entered(Rank rank, Seq seq, const RoundShape& shape) {
  checker_.entered(rank, seq, shape);
  if (calm_ && !healed_ && seq >= calm_->begins) heal();
  const auto [first, last] = triggers_.equal_range({rank, seq});
  if (healed_) {
    spared_ += static_cast<std::uint64_t>(std::distance(first, last));
    return;
  }
  for (auto it = first; it != last; ++it) {
    queue_.after(it->second.first, [this, action = it->second.second] {
      if (!healed_) action();
    });
  }
}

void World::finished(Rank rank, const Finished& round) {
  if (tracing_) trace(rank, words(round.seq, round.report, round.error));
  checker_.finished(rank, round);
  returns_.push_back({rank, round, queue_.now()});
  returns_.back().round.output.clear();
  returns_.back().round.output.shrink_to_fit();
}

// Data of somebody on the reducer's blacklist does not count. A host backend may have added it
// before.
void World::reduces(Rank rank, Seq seq, const ContributorSet& sources) {
  if (work_.host_backend) return;
  const Node& reducer = node(rank);
  const auto bans = reducer.machine().members().blacklist().entries();
  ContributorSet unbanned = sources;
  for (const auto& entry : bans) unbanned.erase(entry.rank);
  // A reducer whose own call has failed has no data left, but the banned ranks still need a result.
  const auto has_failed = [&](const auto& one) {
    return one.rank == rank && one.round.seq == seq && one.round.error;
  };
  if (unbanned.empty() && std::ranges::any_of(returns_, has_failed)) return;
  for (const auto& entry : bans) {
    if (!sources.contains(entry.rank) || entry.since >= reducer.now()) continue;
    checker_.fail("rank " + std::to_string(rank.value) + " seq " + std::to_string(seq.value) +
                  ": counts rank " + std::to_string(entry.rank.value) + ", which it has banned");
  }
}

void World::noticed(Rank rank, const fault::Event& event) {
  checker_.noticed(rank, event);
  events_.emplace_back(rank, event);
}

void World::trace(Rank rank, const std::string& line) {
  lines_.push_back(stamped(queue_.now().time_since_epoch(), rank, line));
}

}  // namespace papilio::sim
