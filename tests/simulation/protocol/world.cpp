#include "protocol/world.hpp"

#include <algorithm>

#include "core/hash.hpp"

namespace papilio::fault::protocol {

namespace {

std::string name(Rank rank) { return "rank " + std::to_string(rank.value); }

std::string listed(const ContributorSet& ranks) {
  std::string out;
  ranks.forEach([&](Rank rank) { out += (out.empty() ? "" : ",") + std::to_string(rank.value); });
  return "{" + out + "}";
}

std::string place(Seq seq, ChunkIndex chunk) {
  return std::to_string(seq.value) + "." + std::to_string(chunk.value);
}

std::string summary(const Contribution& contribution) {
  return place(contribution.seq, contribution.chunk) +
         (contribution.result ? " the result of " + listed(contribution.result->from)
          : contribution.data ? " data of " + listed(contribution.share)
                              : " nothing");
}

std::string summary(const Result& result) {
  return place(result.seq, result.chunk) + " result of " + listed(result.made.from) + " by " +
         std::to_string(result.made.by.value);
}

}  // namespace

World::World(Job job, std::uint64_t seed, bool tells)
    : job_(std::move(job)),
      random_(seed),
      tells_(tells),
      nodes_(job_.size),
      links_(job_.size * job_.size) {
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    Settings settings;
    settings.me = Rank{r};
    settings.ground = {job_.size, {}, false, job_.hierarchical, job_.plans};
    settings.patience = job_.patience;
    settings.returns = job_.returns;
    settings.busy_limit = job_.busy_limit;
    settings.returned = job_.returned;
    settings.miners = job_.miners;
    settings.expendable = seed % 2 == 0;
    nodes_[r].machine = std::make_unique<Machine>(settings);
    nodes_[r].machine->begin(Time{1h}, job_.hosts);
    if (job_.views)
      nodes_[r].view_change.emplace(Rank{r}, ContributorSet::firstN(job_.size), Quorum::live,
                                    job_.miners);
  }
}

void World::say(Rank rank, const std::string& what) {
  if (!tells_) return;
  lines_.push_back(std::to_string(toSeconds(queue_.now().time_since_epoch())) + " " +
                   std::to_string(rank.value) + " " + what);
}

// What the ranks do.

RoundShape World::shapeOf(Rank rank, Seq seq) const {
  static constexpr OpKind kKinds[] = {OpKind::allreduce, OpKind::broadcast, OpKind::allgather,
                                      OpKind::gather};
  const std::uint64_t chance = mix64(seq.value + job_.size);
  RoundShape shape;
  if (job_.mixed && chance % 2 == 0) shape.kind = kKinds[chance / 2 % std::size(kKinds)];
  shape.root = static_cast<std::uint32_t>(chance / 64 % job_.size);
  if (shape.kind == OpKind::allreduce) shape.root = 0;
  shape.numel = chance % 9 == 0 ? 4'000'000 : chance % 3 == 0 ? 60'000 : 100;
  if (job_.numel != 0) shape.numel = job_.numel;
  if (shape.kind == OpKind::allgather || shape.kind == OpKind::gather) shape.numel /= job_.size;
  if (seq >= nodes_[rank.value].wrong_from) shape.numel += 7;
  return shape;
}

std::int64_t World::input(Rank rank, Seq seq, ChunkIndex chunk) const {
  const auto place = rank.value + 10'000 * inTensor(rank, seq, chunk).value;
  return static_cast<std::int64_t>(mix64(place + 1'000'000'000 * seq.value) >> 12);
}

ChunkIndex World::inTensor(Rank rank, Seq seq, ChunkIndex chunk) const {
  const RoundShape shape = shapeOf(rank, seq);
  if (shape.kind != OpKind::broadcast) return chunk;
  return ChunkIndex{chunk.value % layoutOf(shape, seq).chunkCount()};
}

Layout World::layoutOf(const RoundShape& shape, Seq seq) const {
  return Layout::of(shape, job_.size, seq, job_.miners, false,
                    job_.plans != nullptr ? job_.plans->at(seq) : nullptr);
}

std::int64_t World::summed(const ContributorSet& ranks, Seq seq, ChunkIndex chunk) const {
  std::int64_t sum = 0;
  ranks.forEach([&](Rank rank) { sum += input(rank, seq, chunk); });
  return sum;
}

ContributorSet World::hostOf(Rank rank) const {
  ContributorSet out;
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    if (job_.hosts[r] == job_.hosts[rank.value]) out.insert(Rank{r});
  }
  return out;
}

Time World::clock(Rank rank) const {
  return Time{queue_.now().time_since_epoch() - nodes_[rank.value].slept + 1h};
}

void World::on(Rank rank, std::function<void()> action) {
  Node& node = nodes_[rank.value];
  if (node.dead || node.left) return;
  if (queue_.now() < node.frozen_until) return node.backlog.push_back(std::move(action));
  action();
  flush(rank);
}

void World::flush(Rank rank) {
  Node& node = nodes_[rank.value];
  for (auto effects = node.machine->takeEffects(); !effects.empty();
       effects = node.machine->takeEffects()) {
    for (const auto& effect : effects) {
      if (node.dead) return;
      std::visit([&](const auto& e) { perform(rank, e); }, effect);
    }
  }
  sendContributions(rank);
  if (!job_.views || vote(rank)) compute(rank);
  arm(rank);
}

void World::arm(Rank rank) {
  Node& node = nodes_[rank.value];
  const Time due = node.machine->nextDeadline();
  if (due == kNever || !alive(rank)) return;
  const Instant when = queue_.now() + std::max<Duration>(due - clock(rank), Duration{});
  if (node.armed <= when) return;
  node.armed = when;
  queue_.at(when, [this, rank, when] {
    if (nodes_[rank.value].armed != when) return;
    nodes_[rank.value].armed = Instant::max();
    on(rank, [this, rank] { nodes_[rank.value].machine->tick(clock(rank)); });
  });
}

void World::compute(Rank rank) {
  Node& node = nodes_[rank.value];
  const bool waits = node.next > node.finished + job_.depth;
  if (node.computing || node.failed || node.next > job_.rounds || waits || !alive(rank)) return;
  node.computing = true;
  const Duration takes = job_.compute + random_.upTo(job_.compute) + std::exchange(node.pause, {});
  queue_.after(takes, [this, rank] {
    on(rank, [this, rank] {
      Node& self = nodes_[rank.value];
      self.computing = false;
      const Seq seq{self.next++};
      self.entered[seq] = queue_.now();
      const RoundShape shape = shapeOf(rank, seq);
      say(rank, "enters " + std::to_string(seq.value) + " " + describe(shape));
      Round::Shares shares;
      if (job_.shares && shape.kind == OpKind::allreduce) {
        shares.assign(layoutOf(shape, seq).chunkCount(), hostOf(rank));
      }
      self.machine->enter(clock(rank), seq, shape, std::move(shares));
    });
  });
}

// The network.

void World::send(Rank from, Rank to, std::optional<std::uint64_t> data,
                 std::function<void()> arrives) {
  Link& link = links_[from.value * job_.size + to.value];
  if (link.broken || !alive(to)) return;
  const std::size_t channel = data ? 1 : 0;
  Instant when = std::max(queue_.now(), link.blocked_until[channel]) + 50us + random_.upTo(200us);
  if (random_.chance(0.01)) when += random_.upTo(job_.patience / 20);
  if (link.stall != Duration{} && random_.chance(0.5)) when += random_.upTo(link.stall);
  when = std::max(when, link.free[channel] + 1ns);
  if (data) when += link.each + link.chunk * static_cast<std::int64_t>(*data) / (256 << 10);
  link.free[channel] = when;
  queue_.at(when, [this, from, to, arrives = std::move(arrives)] {
    if (!links_[from.value * job_.size + to.value].broken) on(to, arrives);
  });
}

void World::breaks(Rank a, Rank b) {
  if (links_[a.value * job_.size + b.value].broken) return;
  for (const auto& [one, other] : {std::pair{a, b}, std::pair{b, a}}) {
    links_[one.value * job_.size + other.value].broken = true;
    on(one,
       [this, one = one, other = other] { nodes_[one.value].machine->onLost(clock(one), other); });
  }
}

World::Place World::keyOf(Rank rank, Seq seq, ChunkIndex chunk) const {
  return {seq, schemaOf(shapeOf(rank, seq), {}, ViewNumber{1}), chunk};
}

std::int64_t World::kept(Rank rank, Seq seq, ChunkIndex chunk) {
  const auto& results = nodes_[rank.value].results;
  const auto it = results.find(keyOf(rank, seq, chunk));
  if (it != results.end()) return it->second;
  fail(name(rank) + " is asked for " + place(seq, chunk) + ", which it does not keep");
  return 0;
}

void World::perform(Rank me, const effect::SendContribution& e) {
  if (e.result) return sendContribution(me, e.to, e.seq, e.chunk);
  const Rank owner = layoutOf(shapeOf(me, e.seq), e.seq).owner(e.chunk);
  nodes_[me.value].contributions[e.to.value].push({e.seq, e.chunk, owner});
}

// As many as there are credits for.
void World::sendContributions(Rank me) {
  for (auto& [to, queue] : nodes_[me.value].contributions) {
    while (queue.next() != nullptr && !nodes_[me.value].dead) {
      const CreditQueue::Item item = *queue.next();
      const Round* round = nodes_[me.value].machine->mine(item.seq);
      if (round == nullptr || !round->waitsAt(Rank{to}, item.chunk)) {
        queue.drop();
        continue;
      }
      const auto hop = round->nextHop(item.chunk);
      if (!hop) break;
      queue.take();
      sendContribution(me, *hop, item.seq, item.chunk);
    }
  }
}

void World::sendContribution(Rank me, Rank to, Seq seq, ChunkIndex chunk) {
  Node& node = nodes_[me.value];
  if (!node.machine->knows(seq)) return;
  const Contribution contribution = node.machine->contribution(seq, chunk);
  std::int64_t value = 0;
  if (contribution.result) value = kept(me, seq, chunk);
  if (contribution.data)
    value = contribution.leg == Leg::from_relay ? kept(me, seq, relaySlot(chunk))
                                                : summed(contribution.share, seq, chunk);
  say(me, "=> " + std::to_string(to.value) + " " + summary(contribution));
  const bool damaged = random_.chance(job_.damage);
  const bool payload = contribution.data || contribution.result;
  const std::uint64_t bytes = payload ? layoutOf(contribution.shape, seq).bytes(chunk) : 0;
  send(me, to, bytes, [this, me, to, contribution, value, damaged] {
    Node& other = nodes_[to.value];
    const bool wanted = other.machine->wants(me, contribution);
    if (wanted && damaged)
      return other.machine->onDamaged(me, contribution.seq, contribution.chunk, contribution.shape);
    if (wanted && contribution.result) {
      other.results[{contribution.seq, schemaOf(contribution.shape, {}, ViewNumber{1}),
                     contribution.chunk}] = value;
    }
    if (wanted && contribution.data) {
      const ChunkIndex slot =
          contribution.leg == Leg::to_relay ? relaySlot(contribution.chunk) : contribution.chunk;
      other.given[{contribution.seq, schemaOf(contribution.shape, {}, ViewNumber{1}), slot}][me] = {
          value, contribution.share};
    }
    other.machine->hear(clock(to), me, contribution);
  });
}

void World::perform(Rank me, const effect::SendResult& e) {
  Node& node = nodes_[me.value];
  if (!node.machine->knows(e.seq)) return;
  const Result result = node.machine->result(e.seq, e.chunk);
  const RoundShape shape = shapeOf(me, e.seq);
  const std::int64_t value = kept(me, e.seq, e.chunk);
  say(me, "=> " + std::to_string(e.to.value) + " " + summary(result));
  const bool damaged = random_.chance(job_.damage);
  const std::uint64_t bytes = layoutOf(shape, e.seq).bytes(e.chunk);
  send(me, e.to, bytes, [this, me, to = e.to, result, value, damaged, shape] {
    Node& other = nodes_[to.value];
    const bool wanted = other.machine->wants(me, result);
    if (wanted && damaged) return other.machine->onDamaged(me, result.seq, result.chunk, shape);
    if (wanted) {
      other.results[{result.seq, schemaOf(shape, {}, ViewNumber{1}), result.chunk}] = value;
      other.memory[{result.seq, inTensor(to, result.seq, result.chunk)}] = {value, result.made};
      onAnswered(to, result.seq, result.chunk);
    }
    other.machine->take(clock(to), me, result);
  });
  if (const auto then = std::exchange(node.answering, nullptr)) then();
}

// Its credit is free again.
void World::onAnswered(Rank me, Seq seq, ChunkIndex chunk) {
  for (auto& [to, queue] : nodes_[me.value].contributions) queue.onAnswered(seq, chunk);
}

void World::perform(Rank me, const effect::Reduce& e) {
  Node& node = nodes_[me.value];
  const SchemaHash schema = schemaOf(shapeOf(me, e.seq), {}, ViewNumber{1});
  const Contribution mine = node.machine->contribution(e.seq, chunkOf(e.chunk));
  if (job_.miners.contains(me) && mine.shape.kind != OpKind::gather) fail("a miner reduces");
  std::int64_t sum = 0;
  Made made{me, {}, 0, {}};
  e.from.forEach([&](Rank from) {
    const auto [value, whose] =
        from == me ? std::pair(summed(mine.share, e.seq, chunkOf(e.chunk)), mine.share)
                   : node.given.at({e.seq, schema, e.chunk}).at(from);
    sum += value;
    made.from = made.from | whose;
  });
  made.weight = made.from.count();
  if (isRelaySlot(e.chunk) && random_.chance(job_.damage)) made = {};  // as if it were not finite
  node.results[{e.seq, schema, e.chunk}] = sum;
  node.machine->onReduced(clock(me), e.seq, e.chunk, made);
}

void World::perform(Rank me, const effect::Apply& e) {
  Node& node = nodes_[me.value];
  const Made& made = node.machine->result(e.seq, e.chunk).made;
  node.memory[{e.seq, inTensor(me, e.seq, e.chunk)}] = {kept(me, e.seq, e.chunk), made};
  onAnswered(me, e.seq, e.chunk);
}

void World::perform(Rank me, const effect::Release& e) {
  nodes_[me.value].results.erase(keyOf(me, e.seq, e.chunk));
}

void World::perform(Rank me, const effect::Forget& e) {
  Node& node = nodes_[me.value];
  const auto of_it = [&](const auto& one) {
    return std::get<0>(one.first) == e.seq && std::get<1>(one.first) == e.schema;
  };
  std::erase_if(node.given, of_it);
  std::erase_if(node.results, of_it);
}

void World::perform(Rank me, const effect::SendControl& e) {
  ++controls_;
  ControlBody body = e.body;
  if (auto* status = std::get_if<Status>(&body); status != nullptr && liars_.contains(me)) {
    *status = falsified(*status);
  }
  say(me, "-> " + std::to_string(e.to.value) + " " + describe(body));
  send(me, e.to, std::nullopt,
       [this, me, to = e.to, body] { nodes_[to.value].machine->control(clock(to), me, body); });
}

void World::perform(Rank me, const effect::Waits& e) {
  say(me, "waits in " + std::to_string(e.seq.value) + " for " + listed(e.ranks));
}

void World::perform(Rank me, const effect::Lost& e) {
  say(me, "goes on without " + listed(e.ranks) + " (" + papilio::name(e.why) + ")");
  if (e.why == Reason::diverged) diverged_ = diverged_ | e.ranks;
  e.ranks.forEach([&](Rank rank) {
    const bool went_on = e.why == Reason::left && nodes_[rank.value].view;
    if (!guilty(rank) && !went_on) {
      fail(name(me) + " goes on without " + name(rank) + " (" + papilio::name(e.why) +
           "), which did nothing");
    }
  });
}

void World::perform(Rank me, const effect::Finish& e) {
  Node& node = nodes_[me.value];
  ++node.finished;
  node.longest = std::max(node.longest, queue_.now() - node.entered.at(e.seq));
  Returned& returned = node.returns[e.seq];
  returned.good = !e.error;
  returned.next = node.next;
  say(me, "returns " + std::to_string(e.seq.value) + " " + e.error.text);
  if (e.error) {
    node.failed = true;
    if (!guilty(me)) fail(name(me) + " did nothing, and gets " + e.error.text);
    return;
  }
  ++returned_;
  for (auto& [to, queue] : node.contributions) queue.forget(e.seq);
  const RoundShape shape = shapeOf(me, e.seq);
  if (shape.kind == OpKind::gather && shape.root != me.value) return;
  const std::uint32_t chunks = layoutOf(shape, e.seq).chunkCount();
  ContributorSet contributors;
  for (std::uint32_t p = 0; p < chunks; ++p) {
    const ChunkIndex chunk{p};
    const auto it = node.memory.find({e.seq, chunk});
    if (it == node.memory.end()) return fail(name(me) + " returns without a result");
    const auto& [value, made] = it->second;
    contributors = shape.kind == OpKind::broadcast ? contributors | made.from : made.from;
    const bool one = sums(shape.kind) || contributors.count() == 1;
    if (made.from.empty() || !one || value != summed(made.from, e.seq, chunk)) {
      fail(name(me) + " round " + std::to_string(e.seq.value) + ": not the data of " +
           listed(made.from));
    }
    (ContributorSet::firstN(job_.size) - made.from).forEach([&](Rank rank) {
      if (sums(shape.kind) && !guilty(rank) && !guilty(me) && !job_.views)
        fail(name(me) + " returns without the data of " + name(rank));
    });
    const Rank owner = layoutOf(shape, e.seq).owner(chunk);
    if (!made.from.contains(owner) && !guilty(owner) && !guilty(me) && !job_.views)
      fail(name(me) + " returns a substitute for " + name(owner));
    returned.values[chunk] = value;
    node.memory.erase(it);
  }
}

// What was promised.

namespace {
// In what both have.
bool agree(const std::map<ChunkIndex, std::int64_t>& one,
           const std::map<ChunkIndex, std::int64_t>& other) {
  return std::ranges::all_of(one, [&](const auto& entry) {
    const auto it = other.find(entry.first);
    return it == other.end() || it->second == entry.second;
  });
}
}  // namespace

// With half of the validators in trouble nobody can tell who it is. A validator's trouble may cost
// a miner its place, but no number of miners may harm another rank.
bool World::guilty(Rank rank) const {
  const std::uint32_t troubled = (guilty_ - job_.miners).count();
  if (job_.miners.contains(rank) && troubled > 0) return true;
  return guilty_.contains(rank) || 2 * troubled >= job_.size - job_.miners.count();
}

bool World::done(Rank rank) const {
  const Node& node = nodes_[rank.value];
  return node.finished >= job_.rounds || node.failed || node.view;
}

void World::run() {
  for (std::uint32_t r = 0; r < job_.size; ++r) compute(Rank{r});
  std::uint64_t steps = 0;
  while (queue_.step()) {
    bool over = true;
    for (std::uint32_t r = 0; r < job_.size; ++r) over = over && (!alive(Rank{r}) || done(Rank{r}));
    if (over) break;
    if (++steps > 300'000) {
      fail("it does not end");
      break;
    }
  }
  check();
  checkViews();
}

// The other one has put it out, and after that round it has made no call that could fail.
bool World::endsOut(Rank rank, Seq seq, Rank other) const {
  const Node& node = nodes_[rank.value];
  // A miner can enter the next view before it hears. There, the members compare their states.
  if (node.view && diverged_.contains(rank)) return true;
  return !nodes_[other.value].machine->liveMembers().in().contains(rank) &&
         node.returns.at(seq).next == node.next;
}

void World::check() {
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    if (alive(Rank{r}) && !done(Rank{r})) {
      fail(name(Rank{r}) + " stands still in round " + std::to_string(nodes_[r].finished + 1));
    }
  }
  // Equal bits among all that end without an exception.
  std::map<Seq, std::pair<Rank, const Returned*>> first;
  for (std::uint32_t r = 0; r < job_.size; ++r) {
    if (nodes_[r].failed || !alive(Rank{r})) continue;
    for (const auto& [seq, returned] : nodes_[r].returns) {
      const auto [it, fresh] = first.try_emplace(seq, Rank{r}, &returned);
      if (fresh || agree(it->second.second->values, returned.values)) continue;
      const Rank other = it->second.first;
      if (endsOut(Rank{r}, seq, other) || endsOut(other, seq, Rank{r})) continue;
      fail("round " + std::to_string(seq.value) + ": " + name(Rank{r}) + " has other bits than " +
           name(it->second.first));
    }
  }
}

}  // namespace papilio::fault::protocol
