#include "slices/simulation.hpp"

#include <algorithm>

#include "slices/waiting.hpp"

namespace papilio::slices::testing {

struct Simulation::Process {
  Process(Cluster& cluster, Rank rank, FakeFabric& fabric, Switchboard& switchboard)
      : plan(cluster.nodes, rank),
        outgoing(cluster.devices[rank.value]),
        incoming(cluster.devices[rank.value]),
        checks{FakeStream(cluster.devices[rank.value]), FakeStream(cluster.devices[rank.value])},
        slab(cluster.devices[rank.value].blocks().lease(kSlabBytes, Place::pinned)),
        route(fabric.open(rank)) {
    const Plan own_node({plan.nodes()[plan.node()]}, rank);
    mesh.emplace(own_node, switchboard.openerOf(rank), [] {});
  }

  const Plan plan;
  FakeStream outgoing;
  FakeStream incoming;
  std::array<FakeStream, 2> checks;
  const Lease slab;
  std::unique_ptr<Route> route;
  std::optional<Mesh> mesh;
  std::optional<Pipeline> pipeline;
  std::vector<Workload*> batches;
  std::size_t added = 0;
  Outcome outcome;
  bool sleeps = false;  // only the route or the mesh would wake the real thread
};

Simulation::Simulation(const NodeSizes& sizes, std::uint64_t seed, std::uint64_t stripe_bytes)
    : cluster(sizes, seed, Timing::deferred),
      fabric(cluster.ranks.size(), Timing::deferred),
      stripe_bytes_(stripe_bytes),
      random_(seed) {
  Switchboard switchboard(Switchboard::Kind::unix_sockets);
  for (const Rank rank : cluster.ranks) {
    processes_.push_back(std::make_unique<Process>(cluster, rank, fabric, switchboard));
  }
}

Simulation::~Simulation() = default;

std::vector<Simulation::Outcome> Simulation::run(const std::vector<Workload*>& batches,
                                                 std::optional<Resignation> resignation) {
  resignation_ = resignation;
  std::vector<std::function<bool()>> actors{[this] { return fabric.deliverSome(random_); }};
  for (const auto& process : processes_) {
    const Rank rank = process->plan.me();
    const Pipeline::Streams streams{
        process->outgoing, process->incoming, {&process->checks[0], &process->checks[1]}};
    process->pipeline.emplace(streams, *process->mesh, stripe_bytes_);
    process->batches = batches;
    process->added = 0;
    process->outcome = {};
    actors.emplace_back([&] { return addBatch(*process); });
    actors.emplace_back([&] { return step(*process); });
    for (FakeStream* stream :
         {&process->outgoing, &process->incoming, &process->checks[0], &process->checks[1]}) {
      actors.emplace_back([stream] { return stream->runNext(); });
    }
    for (Workload* batch : batches) {
      actors.emplace_back([batch, rank] { return batch->finishCollective(rank); });
    }
  }
  interleave(actors);
  std::vector<Outcome> outcomes;
  for (const auto& process : processes_) outcomes.push_back(process->outcome);
  return outcomes;
}

// An actor can be much slower than the others. After a round without progress, all get their turn.
void Simulation::interleave(const std::vector<std::function<bool()>>& actors) {
  constexpr std::uint64_t kPeriods[] = {1, 1, 2, 3, 20};
  constexpr int kIdleRoundsOfAStandstill = 3;  // a poll can start a transfer without saying so
  std::vector<std::pair<std::size_t, std::uint64_t>> periods;
  for (std::size_t actor = 0; actor < actors.size(); ++actor) {
    periods.emplace_back(actor, kPeriods[random_() % std::size(kPeriods)]);
  }
  for (int idle_rounds = 0; idle_rounds < kIdleRoundsOfAStandstill;) {
    std::ranges::shuffle(periods, random_);
    bool moved = false;
    for (const auto& [actor, period] : periods) {
      if (idle_rounds == 0 && random_() % period != 0) continue;
      for (auto burst = random_() % 4 + 1; burst > 0 && actors[actor](); --burst) moved = true;
    }
    idle_rounds = moved ? 0 : idle_rounds + 1;
  }
}

// These follow the thread of a Network.
bool Simulation::addBatch(Process& process) {
  if (process.outcome.state != State::running || process.added == process.batches.size()) {
    return false;
  }
  Workload& batch = *process.batches[process.added++];
  const Rank rank = process.plan.me();
  process.pipeline->add(
      {process.plan, batch.entries(rank), *process.route, process.slab, batch.collectives(rank)});
  process.sleeps = false;
  return true;
}

bool Simulation::step(Process& process) {
  if (process.outcome.state == State::winding_down) return windDown(process);
  if (process.outcome.state != State::running || process.pipeline->empty()) return false;
  try {
    return drive(process);
  } catch (const std::runtime_error&) {
    process.outcome.state = State::winding_down;
    process.mesh->quit();
    process.route.reset();
    return true;
  }
}

bool Simulation::drive(Process& process) {
  Outcome& outcome = process.outcome;
  const Rank rank = process.plan.me();
  if (resignation_ && resignation_->rank == rank && resignation_->after_moves == outcome.moves) {
    fabric.frozen = resignation_->freezes_network;
    throw std::runtime_error("it was cancelled");
  }
  const bool is_awake = !process.sleeps || fabric.hasNews(rank);
  if (!process.pipeline->advance()) {
    const bool has_received = receiveFromSiblings(process);
    process.sleeps = !has_received && !process.pipeline->waitsForDevice();
    return has_received;
  }
  if (!is_awake) throw std::logic_error("a rank has work, but nothing would have woken it");
  process.sleeps = false;
  ++outcome.moves;
  while (const auto finished = process.pipeline->takeFinished()) {
    const Workload* batch = process.batches[outcome.batches.size()];
    outcome.overlapped = outcome.overlapped || cluster.launches[rank.value].back().first != batch;
    outcome.batches.push_back(*finished);
  }
  if (outcome.batches.size() == process.batches.size()) outcome.state = State::finished;
  return true;
}

bool Simulation::windDown(Process& process) {
  if (!process.pipeline->windDown()) return receiveFromSiblings(process);
  process.outcome.state = State::gave_up;
  process.pipeline.reset();
  process.mesh.reset();
  return true;
}

bool Simulation::receiveFromSiblings(Process& process) {
  if (process.plan.nodeSize() == 1 || awaitReadable({process.mesh->events()}, 0s) == 0)
    return false;
  process.mesh->receive();
  return true;
}

}  // namespace papilio::slices::testing
