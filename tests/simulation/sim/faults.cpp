#include "sim/faults.hpp"

#include <algorithm>
#include <iterator>

#include "core/kinds.hpp"

namespace papilio::sim {

namespace {

std::string moment(Rank rank, Seq seq) {
  return "rank " + std::to_string(rank.value) + " at seq " + std::to_string(seq.value);
}

std::string seconds(Duration length) { return std::to_string(toSeconds(length)) + " s"; }

bool near(const Workload& work, Rank a, Rank b) {
  return !work.hosts.empty() && work.hosts[a.value] == work.hosts[b.value];
}

template <class Fn>
void eachLink(World& world, Fn fn) {
  const std::uint32_t n = world.work().size();
  for (std::uint32_t a = 0; a < n; ++a) {
    for (std::uint32_t b = 0; b < n; ++b) fn(world.network().link(Rank{a}, Rank{b}));
  }
}

}  // namespace

const std::vector<Faults::Kind> Faults::kUsual{
    &Faults::crash,      &Faults::crash,  &Faults::pause,      &Faults::lag,
    &Faults::slow,       &Faults::oneWay, &Faults::duplicates, &Faults::damage,
    &Faults::wrongShape, &Faults::nan,    &Faults::ban,        &Faults::leave};
const std::vector<Faults::Kind> Faults::kSwarmOnly{&Faults::vanish, &Faults::clog, &Faults::clocks,
                                                   &Faults::timers};

Faults::Faults(Random& random, Workload& work, Mix mix) : random_(random), work_(work) {
  if (mix == Mix::swarm) {
    swarm();
  } else {
    const auto count = random.between(1, 3);
    for (std::uint64_t i = 0; i < count; ++i) choose(kUsual);
  }
}

void Faults::swarm() {
  std::vector<Kind> all(std::next(kUsual.begin()), kUsual.end());  // each once
  all.insert(all.end(), kSwarmOnly.begin(), kSwarmOnly.end());
  const double share = random_.chance(0.5) ? 0.15 : 0.5;
  std::vector<Kind> kinds;
  for (const Kind kind : all) {
    if (random_.chance(share)) kinds.push_back(kind);
  }
  if (kinds.empty()) kinds.push_back(all[random_.between(0, all.size() - 1)]);
  const Duration measures[] = {300ms, 2s, 12s, 60s};
  longest_ = measures[random_.between(0, 3)];
  const auto count = random_.between(1, random_.chance(0.5) ? 3 : 10);
  for (std::uint64_t i = 0; i < count; ++i) choose(kinds);
}

void Faults::install(World& world) {
  for (auto& one : armed_) one(world);
  // Where half of the group or more does not answer, the rest can not tell who is slow.
  const std::uint32_t n = world.work().size();
  const bool untold = vanished_ && absent_.count() * 2 >= n;
  // And where half of them are wrong, the majority may be.
  for (std::uint32_t r = 0; (untold || wrong_.count() * 2 >= n) && r < n; ++r) {
    guilty_.push_back(Rank{r});
  }
  for (const Rank rank : guilty_) world.checker().mark(rank);
}

void Faults::trigger(Rank rank, Seq seq, Action action) {
  const Duration delay = random_.upTo(random_.chance(0.5) ? 500us : 20ms);
  armed_.push_back(
      [=](World& world) { world.onEnter(rank, seq, delay, [&world, action] { action(world); }); });
  ++planned_;
}

Duration Faults::length(double chance, Duration rare, Duration usual) {
  return random_.upTo(longest_ ? *longest_ : random_.chance(chance) ? rare : usual);
}

void Faults::choose(const std::vector<Kind>& kinds) {
  const std::uint32_t n = work_.size();
  const Rank rank{random_.rank(n)};
  const Rank other{(rank.value + 1 + random_.rank(n - 1)) % n};
  const Seq seq{random_.between(2, work_.ops.size() - 3)};
  (this->*kinds[random_.between(0, kinds.size() - 1)])(rank, other, seq);
}

void Faults::crash(Rank rank, Rank, Seq seq) {
  const Duration evidence = random_.upTo(50ms);
  absent_.insert(rank);
  say("kill " + moment(rank, seq));
  trigger(rank, seq, [=](World& world) { world.crash(rank, evidence); });
}

void Faults::pause(Rank rank, Rank, Seq seq) {
  const Duration lasts = length(0.3, 60s, 8s);
  absent_.insert(rank);
  say("stop " + moment(rank, seq) + " for " + seconds(lasts));
  trigger(rank, seq, [=](World& world) { world.pause(rank, lasts); });
}

void Faults::lag(Rank rank, Rank, Seq seq) {
  const auto rounds = random_.between(1, 6);
  const Duration extra = length(0.5, 10s, 500ms);
  say("compute lag of " + seconds(extra) + ", " + moment(rank, seq));
  for (std::uint64_t i = 0; i < rounds; ++i) {
    work_.ranks[rank.value].lag[Seq{seq.value + i}] = extra;
  }
  guilty_.push_back(rank);
}

void Faults::slow(Rank rank, Rank other, Seq seq) {
  const double rate = 1e4 * static_cast<double>(random_.between(1, 500));
  say("slow link to " + std::to_string(other.value) + " " + moment(rank, seq));
  trigger(rank, seq, [=](World& world) { world.slowLink(rank, other, rate); });
}

void Faults::oneWay(Rank rank, Rank other, Seq seq) {
  if (near(work_, rank, other)) return say("no partition within a host");
  const Duration lasts = length(0.5, 40s, 3s);
  const bool both = random_.chance(0.3);
  say(std::string(both ? "two" : "one") + "-way partition to " + std::to_string(other.value) + " " +
      moment(rank, seq) + " for " + seconds(lasts));
  trigger(rank, seq, [=](World& world) {
    world.block(rank, other, lasts);
    if (both) world.block(other, rank, lasts);
  });
}

void Faults::duplicates(Rank, Rank, Seq) {
  say("duplicates and reordering everywhere");
  armed_.push_back([](World& world) {
    eachLink(world, [](Link& link) {
      link.duplicate = 0.3;
      link.jitter = 2ms;
    });
  });
}

void Faults::damage(Rank rank, Rank, Seq) {
  const bool header = random_.chance(0.2);
  say(std::string("damaged ") + (header ? "headers" : "payloads") + " from rank " +
      std::to_string(rank.value));
  guilty_.push_back(rank);
  // A message with a damaged header is lost without a trace: who misses it can not know why.
  for (std::uint32_t r = 0; header && r < work_.size(); ++r) guilty_.push_back(Rank{r});
  armed_.push_back([=](World& world) {
    for (std::uint32_t r = 0; r < world.work().size(); ++r) {
      if (Rank{r} == rank) continue;
      auto& link = world.network().link(rank, Rank{r});
      (header ? link.corrupt_header : link.corrupt_payload) = 0.1;
    }
  });
}

void Faults::wrongShape(Rank rank, Rank, Seq seq) {
  const bool other_op = random_.chance(0.3);
  wrong_.insert(rank);
  absent_.insert(rank);
  say("wrong model " + moment(rank, seq));
  guilty_.push_back(rank);
  if (work_.size() == 2) guilty_.push_back(Rank{1 - rank.value});
  auto& plan = work_.ranks[rank.value];
  plan.stops_on_mismatch = random_.chance(0.7);
  for (std::uint64_t s = seq.value; s <= work_.ops.size(); ++s) {
    RoundShape shape = work_.ops[s - 1];
    if (shape.strict || !averages(shape)) continue;
    if (other_op) {
      shape.op = shape.op == ReduceOp::avg ? ReduceOp::sum : ReduceOp::avg;
      shape.premul = 1.0;
    } else {
      shape.numel += random_.between(1, 40'000);
    }
    plan.other[Seq{s}] = shape;
  }
}

void Faults::nan(Rank rank, Rank, Seq seq) {
  if (!averages(work_.ops[seq.value - 1])) return;
  say("NaN " + moment(rank, seq));
  guilty_.push_back(rank);
  work_.ranks[rank.value].nan_at[seq] = random_.between(0, work_.ops[seq.value - 1].numel - 1);
}

void Faults::ban(Rank rank, Rank other, Seq seq) {
  say("ban of " + std::to_string(other.value) + " by " + moment(rank, seq));
  guilty_.push_back(other);
  const bool lift = random_.chance(0.5);
  trigger(rank, seq, [=](World& world) {
    world.noteFired();
    world.node(rank).ban(other, 5s);
    if (lift)
      world.at(world.now().time_since_epoch() + 50ms,
               [=, &world] { world.node(rank).unban(other); });
  });
}

void Faults::leave(Rank rank, Rank, Seq seq) {
  say("leave " + moment(rank, seq));
  absent_.insert(rank);
  trigger(rank, seq, [=](World& world) { world.leave(rank); });
}

// A whole host, at once: nobody closes its connections.
void Faults::vanish(Rank rank, Rank, Seq seq) {
  say("lose the host of " + moment(rank, seq));
  vanished_ = true;
  for (std::uint32_t r = 0; r < work_.size(); ++r) {
    if (Rank{r} == rank || near(work_, rank, Rank{r})) absent_.insert(Rank{r});
  }
  trigger(rank, seq, [=](World& world) {
    for (std::uint32_t r = 0; r < world.work().size(); ++r) {
      if (Rank{r} == rank || near(world.work(), rank, Rank{r})) {
        world.crash(Rank{r}, Network::kBreakAfter / 2);
      }
    }
  });
}

// Links are blocked one after the other, and freed one after the other in another order.
void Faults::clog(Rank rank, Rank, Seq seq) {
  const Duration spread = length(0, {}, {});
  const double share = random_.unit();
  std::vector<std::pair<Rank, Rank>> links;
  for (std::uint32_t a = 0; a < work_.size(); ++a) {
    for (std::uint32_t b = 0; b < work_.size(); ++b) {
      if (a != b && !near(work_, Rank{a}, Rank{b}) && random_.chance(share))
        links.emplace_back(a, b);
    }
  }
  say(std::to_string(links.size()) + " links clogged in turn within " + seconds(spread) + ", " +
      moment(rank, seq));
  const auto each = random_.bits();
  trigger(rank, seq, [=](World& world) {
    world.noteFired();
    Random random(each);
    const Duration now = world.now().time_since_epoch();
    for (const auto& [from, to] : links) {
      const Duration begin = random.upTo(spread);
      const Duration end = spread + random.upTo(spread);
      world.at(now + begin, [=, &world] { world.block(from, to, end - begin); });
    }
  });
}

// Nobody's clock shows what another one shows, nor runs as fast.
void Faults::clocks(Rank, Rank, Seq) {
  say("clocks run apart");
  for (auto& rank : work_.ranks) {
    rank.clock_rate = 0.9 + 0.2 * random_.unit();
    rank.clock_start = random_.upTo(std::chrono::hours(1000));
  }
}

void Faults::timers(Rank, Rank, Seq) {
  work_.timer_slack = random_.upTo(100ms);
  say("timers late by up to " + seconds(work_.timer_slack));
}

}  // namespace papilio::sim
