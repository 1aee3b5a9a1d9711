#include "sim/calm.hpp"

#include "sim/world.hpp"

namespace papilio::sim {

namespace {

constexpr std::uint64_t kSettling = 5;  // rounds from the healing until everybody has to be there
constexpr std::uint64_t kWhole = 3;     // with everybody

std::string numbersOf(const ContributorSet& ranks) {
  std::string out;
  ranks.forEach([&](Rank rank) { out += (out.empty() ? "" : ",") + std::to_string(rank.value); });
  return out;
}

// Nothing comes from it here, for a reason that healing does not take away.
bool apart(const World& world, Rank here, Rank rank) {
  return world.network().broken(here, rank) ||
         world.node(here).machine().members().goneReason(rank) == Reason::schema;
}

}  // namespace

Calm Calm::after(Seq last) {
  const Seq whole{last.value + kSettling};
  return {last, whole, Seq{whole.value + kWhole}};
}

ContributorSet membersLeft(const World& world) {
  ContributorSet running;
  for (std::uint32_t r = 0; r < world.work().size(); ++r) {
    const Node& node = world.node(Rank{r});
    const bool member = !node.stopped() && !node.out();
    if (node.state() == Node::State::running && member) running.insert(Rank{r});
  }
  ContributorSet out = running;
  running.forEach([&](Rank here) {
    running.forEach([&](Rank rank) {
      if (here == rank || !apart(world, here, rank)) return;
      out.erase(here);
      out.erase(rank);
    });
  });
  return out;
}

std::vector<std::string> notWhole(const World& world, Seq from, const ContributorSet& left) {
  std::vector<std::string> out;
  const bool all = left == ContributorSet::firstN(world.work().size());
  for (const auto& done : world.returns()) {
    if (done.round.seq < from || !left.contains(done.rank)) continue;
    const std::string at = "rank " + std::to_string(done.rank.value) + " seq " +
                           std::to_string(done.round.seq.value) + ": not whole again, ";
    const auto& error = done.round.error;
    // A strict collective of two that have lost each other fails for all.
    if (error && (error.ranks.empty() || !(error.ranks & left).empty())) {
      out.push_back(at + "but " + error.text);
    }
    for (const auto& chunk : done.round.report.chunks) {
      const auto missing = left - chunk.contributors;
      if (!missing.empty()) {
        const Rank first = missing.ranks().front();
        out.push_back(at + "without rank " + numbersOf(missing) + ", which is " +
                      name(world.node(done.rank).machine().members().state(first)) + " there now");
      } else if (all && chunk.source != fault::Source::reduced) {
        out.push_back(at + "a chunk is " + name(chunk.source) + ", not by its own reducer");
      }
    }
  }
  return out;
}

}  // namespace papilio::sim
