// A simulated node performs what its machine decided.
#include <algorithm>
#include <cmath>

#include "core/checksum.hpp"
#include "core/kinds.hpp"
#include "sim/node.hpp"
#include "sim/words.hpp"

namespace papilio::sim {

using namespace fault;

namespace {

bool hasNan(DType dtype, const Bytes& bytes) {
  bool found = false;
  withType(dtype, [&](auto type) {
    using T = decltype(type);
    if constexpr (std::is_floating_point_v<T>) {
      for (std::size_t at = 0; at < bytes.size(); at += sizeof(T)) {
        T value;
        std::memcpy(&value, bytes.data() + at, sizeof(T));
        found = found || !std::isfinite(value);
      }
    }
  });
  return found;
}

double factorFor(const RoundShape& shape, std::uint32_t n, double weight) {
  if (weight <= 0) return 0;
  return shape.op == ReduceOp::avg ? 1.0 / weight : static_cast<double>(n) * shape.premul / weight;
}

}  // namespace

void Node::drain() {
  if (draining_) return;
  draining_ = true;
  for (Effects effects = machine_->takeEffects(); !effects.empty();
       effects = machine_->takeEffects()) {
    for (auto& effect : effects) {
      std::visit([&](auto& e) { perform(e); }, effect);
    }
  }
  draining_ = false;
}

void Node::perform(const effect::SendContribution& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end()) return;
  const Rank owner = it->second.layout.owner(e.chunk);
  outboxes_[e.to.value].contributions.push({e.seq, e.chunk, owner});
}

void Node::perform(const effect::SendResult& e) {
  const auto it = results_.find({e.seq, e.schema, e.chunk});
  DataHeader header = machine_->resultHeader(e.seq, e.schema, e.chunk);
  if (it == results_.end() || header.contributors.empty()) return;
  header.flags |= e.flags;
  header.payload_checksum = it->second.checksum;
  outboxes_[e.to.value].results.push_back({header, it->second.bytes});
}

ContributorSet Node::dropDamaged(const Key& key, const ContributorSet& of) {
  ContributorSet out;
  std::erase_if(contributions_[key], [&](const Kept& kept) {
    if (!of.contains(kept.rank) || !kept.checksum) return false;
    if (checksum(*kept.bytes) == *kept.checksum) return false;
    out.insert(kept.rank);
    say("sees damage in what it kept of " + std::to_string(kept.rank.value));
    return true;
  });
  return out;
}

void Node::perform(const effect::Reduce& e) {
  const RoundShape* shape = machine_->shapeOf(e.seq, e.schema);
  if (shape == nullptr) return;
  const Layout layout = machine_->members().layoutOf(*shape, e.seq);
  const ChunkIndex chunk = protocol::chunkOf(e.chunk);
  const bool partial = chunk != e.chunk;
  const Key key{e.seq, e.schema, e.chunk};
  if (const ContributorSet damaged = dropDamaged(key, e.contributors); !damaged.empty()) {
    return machine_->onDamaged(now(), e.seq, e.schema, e.chunk, damaged);
  }
  std::multimap<Rank, Kept> inputs;  // one that is kept twice counts twice
  for (auto& kept : contributions_[key]) {
    if (e.contributors.contains(kept.rank)) inputs.emplace(kept.rank, std::move(kept));
  }
  contributions_.erase(key);
  const auto local = locals_.find(e.seq);
  if (e.contributors.contains(me_) && local != locals_.end() && local->second.schema == e.schema &&
      machine_->holdsInput(e.seq, chunk)) {
    const std::byte* start = chunkAt(local->second, chunk);
    const DataHeader mine = machine_->contributionHeader(e.seq, chunk);
    inputs.emplace(me_, Kept{me_, e.own, whoseData(me_, mine),
                             std::make_shared<const Bytes>(start, start + layout.bytes(chunk))});
  }
  std::vector<Rank> bad;
  std::uint32_t ranks = 0, bad_ranks = 0;
  for (const auto& [rank, kept] : inputs) {
    ranks += kept.term.ranks;
    if (!hasNan(shape->dtype, *kept.bytes)) continue;
    bad.push_back(rank);
    bad_ranks += kept.term.ranks;
  }
  if (partial && !bad.empty()) return machine_->onReduced(now(), e.seq, e.schema, e.chunk, {});
  if (plan_.options.nonfinite == NonFinite::drop && bad_ranks * 2 < ranks) {
    for (const Rank rank : bad) inputs.erase(rank);
  }
  ContributorSet actual, counted;
  double weight = 0;
  for (const auto& [rank, kept] : inputs) {
    actual.insert(rank);
    counted = counted | kept.whose;
    weight += kept.term.weight;
  }
  Bytes out(layout.bytes(chunk));
  const double factor = partial             ? 1 / partialSumUnit(weight, ranks)
                        : sums(shape->kind) ? factorFor(*shape, work_.size(), weight)
                                            : 1 / weight;
  withType(shape->dtype, [&](auto type) {
    using T = decltype(type);
    for (std::size_t at = 0; at < out.size(); at += sizeof(T)) {
      double sum = 0;
      for (const auto& [rank, kept] : inputs) {
        T value;
        std::memcpy(&value, kept.bytes->data() + at, sizeof(T));
        sum += static_cast<double>(value) * static_cast<double>(kept.term.coefficient);
      }
      const T value = static_cast<T>(sum * factor);
      std::memcpy(out.data() + at, &value, sizeof(T));
    }
  });
  if (!partial) observer_.reduces(me_, e.seq, counted);
  // As the engine does: the oracle sees it if the report then says otherwise.
  if (!actual.empty() && !partial && averages(*shape) && machine_->takesResult(e.seq, chunk)) {
    std::ranges::copy(out, resultAt(locals_.at(e.seq), e.chunk));
  }
  if (!actual.empty()) results_[key] = {std::make_shared<const Bytes>(out), checksum(out)};
  machine_->onReduced(now(), e.seq, e.schema, e.chunk, actual);
}

std::byte* Node::resultAt(Local& local, ChunkIndex chunk) {
  if (local.shape.kind != OpKind::broadcast) return chunkAt(local, chunk);
  local.collected.resize(local.tensor.size());
  return local.collected.data() + (chunkAt(local, chunk) - local.tensor.data());
}

void Node::perform(const effect::ApplyOwn& e) {
  const auto local = locals_.find(e.seq);
  const auto kept = results_.find({e.seq, e.schema, e.chunk});
  if (local == locals_.end() || kept == results_.end()) return;
  const Bytes& bytes = *kept->second.bytes;
  std::copy(bytes.begin(), bytes.end(), resultAt(local->second, e.chunk));
  settled(e.seq, e.chunk);
}

void Node::perform(const effect::FillLocal& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end()) return;
  Local& local = it->second;
  const RoundShape& shape = local.shape;
  if (!averages(shape)) return settled(e.seq, e.chunk);
  const bool zero = plan_.options.fallback == Fallback::zero;
  const auto within = local.layout.range(e.chunk);
  withType(shape.dtype, [&](auto type) {
    using T = decltype(type);
    for (std::uint64_t i = within.start; i < within.stop; ++i) {
      double weight = 1.0;
      for (const auto& range : local.host.ranges) {
        if (i >= range.start && i < range.stop) weight = range.weight;
      }
      T value;
      std::memcpy(&value, local.tensor.data() + i * sizeof(T), sizeof(T));
      const double factor = factorFor(shape, work_.size(), weight);
      value = zero ? T{} : static_cast<T>(static_cast<double>(value) * factor);
      std::memcpy(local.tensor.data() + i * sizeof(T), &value, sizeof(T));
    }
  });
  settled(e.seq, e.chunk);
}

void Node::settled(Seq seq, ChunkIndex chunk) {
  for (auto& outbox : outboxes_) outbox.contributions.onAnswered(seq, chunk);
}

void Node::perform(const effect::SendControl& e) {
  if (e.to == me_ || lost_.count(e.to) != 0) return;
  say("-> " + std::to_string(e.to.value) + " " + describe(e.body));
  network_.sendControl(me_, e.to, encode(ControlMessage{kGroup, e.body}));
}

void Node::perform(effect::Finish& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end()) return;
  if (!e.error && !it->second.collected.empty()) it->second.tensor = it->second.collected;
  Finished done{e.seq,
                it->second.shape,
                std::move(e.report),
                std::move(e.error),
                std::move(it->second.tensor),
                now() - it->second.entered,
                it->second.entered_at};
  if (const ContributorSet& holders = it->second.host.holders; !holders.empty()) {
    done.discarded = done.error || !fault::containsHostSum(done.report, {.ranks = holders});
  }
  locals_.erase(it);
  ++finished_;
  for (auto& outbox : outboxes_) {
    outbox.contributions.forget(e.seq);
    std::erase_if(outbox.blocks, [&](const auto& item) { return item.seq == e.seq; });
  }
  observer_.finished(me_, done);
  const bool out =
      done.error.kind == ErrorKind::schema_mismatch || done.error.kind == ErrorKind::evicted;
  if (!out || !plan_.stops_on_mismatch || stopped_) return;
  stopped_ = true;
  observer_.leaving(me_);
  queue_.after(1ms, [this] { leave(); });
}

void Node::perform(const effect::DropResult& e) {
  results_.erase({e.seq, e.schema, e.chunk});
  contributions_.erase({e.seq, e.schema, e.chunk});
}

void Node::perform(const effect::Forget& e) {
  const auto matches = [&](const auto& entry) {
    return std::get<0>(entry.first) == e.seq && std::get<1>(entry.first) == e.schema;
  };
  std::erase_if(contributions_, matches);
  std::erase_if(results_, matches);
}

void Node::perform(const effect::SendBlocks& e) {
  outboxes_[e.to.value].blocks.push_back({e.seq, e.phase, 0});
}

void Node::perform(const effect::RunPhase& e) {
  const auto it = locals_.find(e.seq);
  if (it == locals_.end() || !it->second.strict) return;
  const auto& then = it->second.strict->phases[e.phase].then;
  if (then) then(e.members);
}

void Node::perform(const effect::Warn& e) {
  say("WARNS seq " + std::to_string(e.seq.value) + ": " + e.text);
}

void Node::perform(const effect::Notify& e) {
  if (e.event.kind == fault::EventKind::peer_lost) outboxes_[e.event.rank.value].clear();
  say(words(e.event));
  observer_.noticed(me_, e.event);
}

}  // namespace papilio::sim
