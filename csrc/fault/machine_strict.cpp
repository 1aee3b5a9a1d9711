// The strict collectives of a group: which there are, and what comes for them.
#include "fault/machine.hpp"

namespace papilio::fault {

void Machine::enterStrict(Time now, Seq seq, StrictSpec spec, Duration timeout) {
  onCall(now, seq, timeout);
  core_.enterStrict(seq, spec.shape);
  const SchemaHash schema = papilio::schemaOf(spec.shape, config_.group, config_.view);
  StrictRound& round = strict_.try_emplace(seq, members_, seq, effects_).first->second;
  round.enter(std::move(spec), schema, core_.out() ? core_.whyOut() : quorumError());
}

StrictRound* Machine::runningStrict(Seq seq) {
  const auto it = strict_.find(seq);
  return it != strict_.end() && it->second.runs() ? &it->second : nullptr;
}

// Returns nullptr if the round is over here, or if this rank has made another call, which the
// coordinator will detect.
StrictRound* Machine::openStrict(Seq seq) {
  if (seq > newest_ && seq.value <= newest_.value + protocol::Machine::kFar) {
    return &strict_.try_emplace(seq, members_, seq, effects_).first->second;
  }
  return runningStrict(seq);
}

void Machine::hear(Rank from, const msg::Enter& enter) {
  if (members_.gone(from)) {
    effects_.emplace_back(refusal(members_, enter.seq, from));
  } else if (StrictRound* round = openStrict(enter.seq)) {
    round->hear(from, enter);
  } else {
    ++(enter.seq > newest_ ? counters_.dropped_unexpected : counters_.dropped_stale);
  }
}

Admission Machine::judgeBlock(Rank from, const DataHeader& header) {
  const StrictRound* round = runningStrict(header.seq);
  const bool known = round != nullptr && round->schema() == header.schema;
  if (known && round->wants(from, header.attempt, header.chunk.value)) return Admission::place;
  ++(known ? counters_.dropped_duplicate : counters_.dropped_stale);
  return Admission::drop;
}

void Machine::onBlock(Rank from, const DataHeader& header, bool intact) {
  StrictRound* round = runningStrict(header.seq);
  if (round == nullptr) return;
  if (intact) return round->onPlaced(from, header.attempt, header.chunk.value);
  ++counters_.dropped_corrupt;
  round->fail({ErrorKind::peer_failed, only(from), Reason::corrupt,
               "data of rank " + std::to_string(from.value) + " arrived corrupted"});
}

void Machine::onBlocksPosted(Time now, Rank to, Seq seq, std::uint16_t phase) {
  now_ = now;
  if (StrictRound* round = runningStrict(seq)) round->onPosted(to, phase);
}

// Those that are over, and those where this rank has called something else.
void Machine::sweepStrict() {
  for (auto it = strict_.begin(); it != strict_.end() && it->first <= newest_;) {
    if (it->second.end()) {
      core_.leaveStrict(it->first);
      finish(*it->second.end());
    }
    it = it->second.runs() ? std::next(it) : strict_.erase(it);
  }
}

}  // namespace papilio::fault
