#include "engine/group/collectives.hpp"

#include "core/kinds.hpp"

namespace papilio::engine {

using fault::Admission;
using fault::Machine;

Collectives::Collectives(GroupContext& group, Copier& copier, Views& views, Messages& messages)
    : group_(group),
      views_(views),
      messages_(messages),
      payloads_(group, calls_, copier),
      sender_(group, calls_, payloads_) {
  news_.sayBeginning();
}

// Events.

Call& Collectives::add(Ticket ticket, const RoundShape& shape) {
  Call& call = calls_.add(ticket.seq);
  call.ticket = std::move(ticket);
  call.shape = shape;
  call.schema = schemaOf(shape, group_.config.id, group_.config.view);
  return call;
}

void Collectives::begin(Ticket ticket, const AllreduceRequest& request) {
  RoundShape shape = request.shape;
  if (averages(shape) && shape.codec == Codec::raw) shape.codec = group_.config.options.codec;
  if (shape.kind == OpKind::gather) {
    const Rank root{shape.root};
    group_.need(root == group_.config.rank ? group_.on_demand : only(root));
  }
  Call& call = add(std::move(ticket), shape);
  const Seq seq = call.ticket.seq;
  call.data = static_cast<std::byte*>(request.data);
  call.original = request.original ? static_cast<const std::byte*>(request.original) : call.data;
  call.algorithm = request.algorithm;
  call.places = request.places;
  call.layout = group_.machine->members().layoutOf(shape, seq);
  fault::HostShare share = request.share.value_or(fault::HostShare{});
  call.ranges = share.ranges;
  setExpendable(request.expendable);
  group_.hook.at(TestPhase::before, seq);
  tell<&Machine::enterAllreduce>(seq, shape, call.ticket.timeout, std::move(share));
}

void Collectives::begin(Ticket ticket, StrictRequest request) {
  group_.need(group_.on_demand);  // every member announces a strict collective to all others
  if (request.plan)
    request.phases = request.plan(group_.machine->members().present(), group_.config.options.near);
  fault::StrictSpec spec;
  spec.shape = request.shape;
  spec.needs_all = request.needs_all;
  spec.needed = request.needed;
  spec.nbytes = request.nbytes;
  for (const auto& phase : request.phases) {
    auto& exchange = spec.phases.emplace_back();
    for (const auto& piece : phase.pieces) {
      const auto blocks = (piece.recv_bytes + group_.block_bytes - 1) / group_.block_bytes;
      exchange.push_back({static_cast<std::uint32_t>(blocks), piece.send_bytes != 0});
    }
  }
  Call& call = add(std::move(ticket), request.shape);
  call.algorithm = request.algorithm;
  call.strict = std::move(request);
  tell<&Machine::enterStrict>(call.ticket.seq, std::move(spec), call.ticket.timeout);
}

void Collectives::setExpendable(bool yes) {
  if (std::exchange(expendable_, yes) != yes) group_.machine.tell<&Machine::onExpendable>(yes);
}

void Collectives::receive(Rank from, const DataHeader& header, std::span<const std::byte> payload) {
  const Admission how = group_.machine.tell<&Machine::judge>(group_.host.now(), from, header);
  group_.shared->onBegun(header.seq);
  if (how == Admission::drop) return drain();
  if (how == Admission::keep && !payloads_.makeRoom(from, header.seq)) return drain();
  const bool intact = payloads_.admit(how, from, header, payload);
  if (intact && how == Admission::apply) settle(header.seq, header.chunk);
  tell<&Machine::onAccepted>(from, header, intact);
}

void Collectives::onFallback(Seq seq, std::uint64_t bytes) {
  fallback_bytes_ += bytes;
  news_.say(fault::fallbackOf(group_.config.rank, seq, bytes));
}

// Effects.

void Collectives::drain() {
  if (draining_) return;  // the outer call goes on until nothing is left
  draining_ = true;
  struct Reset {  // also when an effect throws
    bool& flag;
    ~Reset() { flag = false; }
  } const reset{draining_};
  for (bool over = false; !over;) {
    fault::Effects effects = group_.machine.tell<&Machine::takeEffects>();
    over = effects.empty();
    for (auto& effect : effects) std::visit([&](auto& e) { perform(e); }, effect);
    group_.machine.reuse(std::move(effects));
  }
}

// The tensor has there what it will have in the end.
void Collectives::settle(Seq seq, ChunkIndex chunk) {
  payloads_.buffers().dropOwn(seq, chunk);
  sender_.returnCredit(seq, chunk);
}

void Collectives::perform(const fault::effect::Reduce& e) {
  group_.host.sendFirst();  // others reduce meanwhile
  payloads_.reduce(e);
}

void Collectives::perform(const fault::effect::ApplyOwn& e) {
  Call* call = calls_.find(e.seq);
  const KeptChunk* kept = payloads_.buffers().result({e.seq, e.schema, e.chunk});
  if (call == nullptr || kept == nullptr) return;
  if (!kept->in_tensor) payloads_.chunks().applyKept(*call, e.chunk, kept->block);
  settle(e.seq, e.chunk);
}

void Collectives::perform(const fault::effect::FillLocal& e) {
  const Call* call = calls_.find(e.seq);
  if (call == nullptr) return;
  // Anything else has no local value but the one that it was.
  if (averages(call->shape)) payloads_.chunks().fillLocal(*call, e.chunk);
  settle(e.seq, e.chunk);
}

void Collectives::perform(const fault::effect::RunPhase& e) {
  const Call* call = calls_.find(e.seq);
  if (call == nullptr || !call->strict) return;
  if (const auto& then = call->strict->phases[e.phase].then) then(e.members);
}

void Collectives::perform(fault::effect::Finish& e) {
  const auto taken = calls_.take(e.seq);
  if (taken.empty()) return;
  const Call& call = taken.mapped();
  payloads_.letGoOf(call);
  sender_.dropCall(e.seq);
  if (e.error) {
    call.undo();
  } else {
    group_.host.sendFirst();  // others wait for the last results
    call.deliver(e.report, group_.config.options.miners);
  }
  e.report.algorithm = call.algorithm;
  e.report.elapsed = Ticket::Clock::now() - call.ticket.issued;
  std::vector<fault::Report> further;
  if (call.places && call.places->relabel && !e.error) call.places->relabel(e.report, further);
  if (e.report.outcome != fault::Outcome::complete) news_.sayWhoIsLeftOut(e.report);
  {
    std::lock_guard lock(group_.shared->mutex);
    group_.shared->reports.add(e.report);
    for (const fault::Report& report : further) group_.shared->reports.add(report);
  }
  DoneFn& done = call.ticket.done;
  if (!done) return;
  Completion completion{e.seq, std::move(e.report), std::move(e.error), std::nullopt};
  done(completion);
  e.report = std::move(completion.report);  // the machine takes its memory back
}

void Collectives::perform(const fault::effect::DropResult& e) {
  payloads_.buffers().dropResult({e.seq, e.schema, e.chunk});
}

void Collectives::perform(const fault::effect::Notify& e) {
  if (e.event.kind == fault::EventKind::peer_lost) {
    group_.shared->endFastPath();
    sender_.dropRank(e.event.rank);  // it may have ended before its eviction was known
    payloads_.fetchResultsOf(e.event.rank);
    messages_.onGone(e.event.rank, e.event.reason);
  }
  news_.say(e.event);
}

// An evicted miner hears no more of the other miners, and they would not answer its messages.
void Collectives::perform(const fault::effect::LiveMembersChanged& e) {
  if (!e.in.contains(group_.config.rank) && !std::exchange(group_.evicted, true)) {
    (group_.on_demand - group_.joined).forEach([&](Rank rank) {
      messages_.onGone(rank, Reason::unreachable);
    });
  }
  views_.onLiveMembers(e);
}

void Collectives::addStats(StatsMap& stats) const {
  const Machine& machine = *group_.machine;
  const fault::MachineCounters& c = machine.counters();
  const std::initializer_list<std::pair<const char*, std::uint64_t>> counts{
      {"rounds.complete", c.rounds_complete},
      {"rounds.degraded", c.rounds_degraded},
      {"rounds.local", c.rounds_local},
      {"rounds.failed", c.rounds_failed},
      {"rejected.stale", c.dropped_stale},
      {"rejected.duplicate", c.dropped_duplicate},
      {"rejected.malformed", c.dropped_malformed},
      {"rejected.corrupt", c.dropped_corrupt},
      {"rejected.unexpected", c.dropped_unexpected},
      {"rejected.schema", c.of_wrong_model},
      {"rejected.blacklisted", c.of_banned},
      {"late_contributions", c.from_outside},
      {"stalls", c.stalls},
      {"strikes", c.left_behind},
      {"bans", c.bans},
      {"fallback_bytes", c.kept_bytes + fallback_bytes_},
      {"equivocations", c.equivocations},
      {"fetches", c.passed_on},
      {"redone_chunks", c.as_successor},
      {"retained_bytes", machine.keptBytes()},
      {"rounds_held", machine.roundsKept()},
      {"rounds_open", calls_.size()},
      {"evicted", group_.evicted ? 1U : 0U},
  };
  for (const auto& [name, count] : counts) stats[name] = static_cast<double>(count);
  payloads_.addStats(stats);
  sender_.addStats(stats);
}

}  // namespace papilio::engine
