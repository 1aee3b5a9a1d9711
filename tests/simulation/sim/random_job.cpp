#include "sim/random_job.hpp"

#include <algorithm>
#include <optional>

#include "sim/faults.hpp"

namespace papilio::sim {

namespace {

RoundShape tolerant(Random& random) {
  RoundShape shape;
  const auto op = random.between(0, 3);
  shape.op = op == 0 ? ReduceOp::avg : op == 1 ? ReduceOp::premul_sum : ReduceOp::sum;
  if (shape.op == ReduceOp::premul_sum) shape.premul = 0.5;
  shape.dtype = random.chance(0.2) ? DType::float64 : DType::float32;
  const bool large = random.chance(0.12);
  shape.numel = large ? random.between(17'000, 120'000) : random.between(1, 300);
  return shape;
}

RoundShape strict(Random& random, std::uint32_t n) {
  RoundShape shape;
  shape.strict = true;
  shape.dtype = DType::int64;
  shape.numel = random.chance(0.1) ? random.between(30'000, 50'000) : random.between(1, 200);
  switch (random.between(0, 3)) {
    case 0:
      shape.kind = OpKind::broadcast;
      shape.strict = random.chance(0.3);
      break;
    case 1: shape.kind = OpKind::allgather; break;
    case 2:
      shape.kind = OpKind::barrier;
      shape.numel = 0;
      break;
    default: shape.kind = OpKind::allreduce;
  }
  if (shape.kind == OpKind::broadcast) shape.root = random.rank(n);
  return shape;
}

Workload randomWork(Random& random) {
  Workload work;
  const auto n = static_cast<std::uint32_t>(random.between(2, 6));
  work.ranks.resize(n);
  work.depth = static_cast<std::uint32_t>(random.between(1, 4));
  const auto ops = random.between(15, 45);
  const double strict_share = random.chance(0.5) ? 0.15 : 0;
  for (std::uint64_t i = 0; i < ops; ++i) {
    work.ops.push_back(random.chance(strict_share) ? strict(random, n) : tolerant(random));
  }
  fault::GroupOptions options;
  options.patience = random.chance(0.5) ? 5s : random.chance(0.5) ? 1s : 500ms;
  if (random.chance(0.2)) options.fallback = fault::Fallback::zero;
  const bool weighted = random.chance(0.3);
  for (auto& rank : work.ranks) {
    rank.options = options;
    if (weighted) rank.options.weight = static_cast<float>(random.between(1, 3));
    rank.compute = random.upTo(5ms);
  }
  return work;
}

// What must come out whole when all faults are healed.
RoundShape afterwards(Random& random) {
  RoundShape shape;
  shape.numel = random.chance(0.1) ? 40'000 : random.between(1, 300);
  shape.strict = random.chance(0.1);
  if (shape.strict) shape.dtype = DType::int64;
  return shape;
}

// One to three ranks on each host. Whoever is left out there comes late here.
void share(Random& random, Workload& work) {
  work.host_backend = random.chance(0.4);
  work.slices = work.host_backend && random.chance(0.5);
  for (RoundShape& shape : work.ops) {  // small tensors are not relayed
    if (!shape.strict && sums(shape.kind) && random.chance(0.15)) shape.numel = 17'000;
  }
  for (std::uint32_t host = 0; work.hosts.size() < work.size(); ++host) {
    const auto ranks = random.between(1, 3);
    for (std::uint64_t i = 0; i < ranks && work.hosts.size() < work.size(); ++i) {
      work.hosts.push_back(host);
    }
  }
  for (std::uint32_t r = work.size(); r-- > 1;) {  // any ranks, not only neighbours
    if (random.chance(0.3)) std::swap(work.hosts[r], work.hosts[random.rank(r + 1)]);
  }
}

// Small chunks make shards that are longer than the credits.
void planShares(Random random, Workload& work) {
  for (Seq from{1}; from.value <= work.ops.size(); from.value += random.between(3, 15)) {
    std::vector<MemberRate> rates(work.size());
    for (MemberRate& rate : rates) {
      rate = {true, random.chance(0.7), 1e7 * static_cast<double>(random.between(1, 10))};
    }
    work.plans[from] = makePlan(rates, {});
    work.plans[from].chunk_bytes = 4096U << random.between(0, 3);
  }
}

}  // namespace

RandomJob randomJob(std::uint64_t seed, Trouble trouble, bool tracing, Places places) {
  Random random(seed);
  RandomJob job;
  Workload work = randomWork(random);
  if (places == Places::shared) share(random, work);
  if (seed % 5 == 0) planShares(Random(~seed), work);
  std::optional<Faults> faults;
  if (trouble == Trouble::some) faults.emplace(random, work, Faults::Mix::few);
  std::optional<Calm> calm;
  if (trouble == Trouble::swarm) {
    faults.emplace(random, work, Faults::Mix::swarm);
    calm = Calm::after(Seq{work.ops.size()});
    while (work.ops.size() < calm->ends.value) work.ops.push_back(afterwards(random));
  }
  if (work.size() % 2 == 0) {  // jobs of both kinds
    for (auto& rank : work.ranks) rank.options.mode = fault::Mode::bounded;
  }
  const Duration jitter = random.upTo(500us);
  job.rounds = work.ops.size();
  const bool disturbed = work.host_backend && trouble != Trouble::none && random.chance(0.3);
  job.world = std::make_unique<World>(std::move(work), random.bits(), tracing);
  const std::uint32_t n = job.world->work().size();
  if (disturbed) {
    job.world->hosts().disturb();
    for (std::uint32_t r = 0; r < n; ++r) job.world->checker().mark(Rank{r});
    job.faults = "ranks of a host disagree now and then; ";
  }
  for (std::uint32_t a = 0; a < n; ++a) {
    for (std::uint32_t b = 0; b < n; ++b)
      job.world->network().link(Rank{a}, Rank{b}).jitter = jitter;
  }
  if (calm) job.world->calm(*calm);
  if (faults) {
    faults->install(*job.world);
    job.faults += faults->text();
    job.planned = faults->planned();
  } else {
    job.world->checker().expectFaultFree();
  }
  return job;
}

}  // namespace papilio::sim
