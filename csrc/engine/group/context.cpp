#include "engine/group/context.hpp"

#include <cstdlib>

namespace papilio::engine {

namespace {

// A step may be hundreds of averages, and what is compiled at the second one counts too.
constexpr std::uint32_t kFirstRounds = 1000;

fault::MachineConfig machineConfig(const GroupConfig& config) {
  fault::MachineConfig out;
  out.group = config.id;
  out.me = config.rank;
  out.size = config.size;
  out.options = config.options;
  out.view = config.view;
  out.absent = config.absent;
  out.returned = config.returned;
  out.absent_because = config.absent_because;
  out.first_rounds = kFirstRounds;
  return out;
}

ContributorSet otherMiners(const GroupConfig& config) {
  const ContributorSet& miners = config.options.miners;
  return miners.contains(config.rank) ? miners - only(config.rank) : ContributorSet{};
}

}  // namespace

GroupContext::GroupContext(GroupHost& engine, GroupConfig settings, Incarnation own,
                           std::shared_ptr<GroupShared> with_others)
    : host(engine),
      config(std::move(settings)),
      on_demand(otherMiners(config)),
      peers(config.size, kNoPeer),
      incarnation(own),
      shared(std::move(with_others)),
      block_bytes(maxChunkBytes(config.size, config.options.near)),
      machine(machineConfig(config), host.trace()),
      hook(std::getenv("PAPILIO_TEST_HOOK")) {
  recordGlobalRanks(config);
  const std::vector<std::uint32_t> one_host(config.size, 0);
  machine.tell<&fault::Machine::begin>(host.now(), config.options.near ? one_host : config.places);
}

void GroupContext::need(const ContributorSet& ranks) {
  if (evicted) return;
  ((ranks & on_demand & machine->members().present()) - joined).forEach([&](Rank rank) {
    if (unsent.try_emplace(rank).second) host.connect(config.id, rank);
  });
}

void GroupContext::sendControl(Rank to, const ControlBody& body) {
  if (joined.contains(to)) {
    host.sendControl(peers[to.value], ControlMessage{config.id, body});
  } else if (unsent.contains(to) && !machine->members().gone(to)) {
    unsent[to].push_back(body);
  }
}

void GroupContext::onJoin(Rank rank) {
  joined.insert(rank);
  if (const auto waiting = unsent.extract(rank)) {
    for (const ControlBody& body : waiting.mapped()) sendControl(rank, body);
  }
}

void GroupContext::seal(DataHeader& header, Outgoing& out) const {
  header.group = config.id;
  header.incarnation = incarnation;
  header.view = config.view;
  header.src = config.rank;
  header.payload_bytes = out.payload ? out.payload.size() : 0;
  encode(header, out.header);
}

std::string GroupContext::prefix(Seq seq) const {
  return "papilio[rank " + std::to_string(config.rank.value) + "/" + std::to_string(config.size) +
         " " + config.name + " seq " + std::to_string(seq.value) + "] ";
}

}  // namespace papilio::engine
