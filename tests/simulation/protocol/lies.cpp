// What a dishonest miner sends, besides or instead of what its machine asks for.
#include "protocol/world.hpp"

namespace papilio::fault::protocol {

void World::lie(Rank miner) {
  guilty_.insert(miner);
  liars_.insert(miner);
  for (int i = 0; i < 40; ++i) {
    const Duration delay = random_.upTo(i % 2 == 0 ? 50ms : 4 * job_.patience);
    queue_.after(delay, [this, miner] { forge(miner, random()); });
  }
}

void World::withhold(Rank rank, Rank from) {
  guilty_.insert(rank);
  links_[rank.value * job_.size + from.value].blocked_until[1] = queue_.now() + 24h;
}

ContributorSet World::anyRanks() {
  ContributorSet out;
  out.setWord(0, random_.bits());
  return out & ContributorSet::firstN(job_.size);
}

Status World::falsified(Status status) {
  for (ContributorSet* ranks :
       {&status.in, &status.contributions, &status.results, &status.slow, &status.quiet,
        &status.damaged, &status.hears, &status.lost, &status.ended}) {
    if (random_.chance(0.5)) *ranks = anyRanks();
  }
  for (bool* flag : {&status.starts, &status.patient, &status.excused, &status.declines})
    *flag = random_.chance(0.5);
  status.waited = random_.upTo(5 * job_.patience);
  if (random_.chance(0.3)) status.stuck = Seq{random_.between(0, job_.rounds)};
  return status;
}

void World::forge(Rank miner, Rank to) {
  if (to == miner || !alive(miner)) return;
  const Seq seq{nodes_[to.value].finished + 1};
  const RoundShape shape = shapeOf(to, seq);
  const ChunkIndex chunk{random_.rank(layoutOf(shape, seq).chunkCount())};
  const Made made{random(), anyRanks(), 1, {}};
  const auto control = [&](const ControlBody& body) {
    perform(miner, effect::SendControl{to, body});
  };
  switch (random_.between(0, 5)) {
    case 0: return control(Out{anyRanks() - only(miner), Reason::dead});
    case 1: return control(Ask{seq, anyRanks(), true, anyRanks()});
    case 2: {
      Status appeal;
      appeal.told = anyRanks();
      return control(appeal);
    }
    case 3:
      return send(miner, to, std::nullopt, [this, miner, to] {
        auto& view_change = nodes_[to.value].view_change;
        if (!view_change) return;
        view_change->hear(miner, {miner, random_.bits(), NextView{1, only(miner), {}}});
        view_change->onAhead(miner);
      });
    case 4:
      if (shape.kind == OpKind::gather) return;  // there, it does serve its own piece
      return send(miner, to, 0, [=, this] {
        const Result result{seq, chunk, made, Seq{job_.rounds}};
        Machine& machine = *nodes_[to.value].machine;
        if (machine.wants(miner, result)) fail("a miner's result is applied");
        machine.take(clock(to), miner, result);
      });
    default:
      return send(miner, to, 0, [=, this] {
        const Contribution contribution{seq, chunk, shape, false, {}, made, Seq{1}};
        Machine& machine = *nodes_[to.value].machine;
        if (machine.wants(miner, contribution)) fail("a miner's copy of a result is stored");
        machine.hear(clock(to), miner, contribution);
      });
  }
}

}  // namespace papilio::fault::protocol
