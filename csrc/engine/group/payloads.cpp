#include "engine/group/payloads.hpp"

#include <algorithm>
#include <array>
#include <cstdio>
#include <cstring>

#include "core/kinds.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

Payloads::Payloads(GroupContext& group, Calls& calls, Copier& copier)
    : group_(group),
      calls_(calls),
      chunks_(group, copier, buffers_),
      strict_(group, calls, copier) {}

// What comes.

// A peer's credits limit its unreduced chunks here, apart from those that need no credit: when this
// rank becomes a successor, lower chunks arrive after higher ones. The limit is doubled, because
// the peer may give a chunk up before it is reduced.
bool Payloads::makeRoom(Rank from, Seq seq) {
  if (buffers_.keptOf(from) < 2 * creditsFor(group_.config.options.internet) * group_.config.size)
    return true;
  ++flooded_;
  return buffers_.dropLater(from, seq);  // what is needed first stays
}

bool Payloads::admit(fault::Admission how, Rank from, const DataHeader& header,
                     std::span<const std::byte> payload) {
  if (how == fault::Admission::keep) return keepContribution(from, header, payload);
  if (how == fault::Admission::place) {
    Call* call = calls_.find(header.seq);
    return call != nullptr && call->strict && strict_.place(*call, from, header, payload);
  }
  Call* call = nullptr;
  if (how == fault::Admission::apply) {
    call = calls_.find(header.seq);
    if (call == nullptr || !chunks_.apply(*call, header, payload)) return false;
  } else if (group_.checksums() && checksum(payload) != header.payload_checksum) {
    return false;
  }
  keepResult(header, payload, call);
  return true;
}

bool Payloads::keepContribution(Rank from, const DataHeader& header,
                                std::span<const std::byte> bytes) {
  const bool check = group_.checksums();
  std::optional<std::uint32_t> later;
  BlockRef block;
  if (bytes.size() >= kWorthHolding) block = group_.host.borrow(bytes);
  if (!block) {
    block = group_.host.pool().allocate(static_cast<std::uint32_t>(bytes.size()));
    if (!check) std::memcpy(block.data(), bytes.data(), bytes.size());
    if (check && copyWithChecksum(block.data(), bytes) != header.payload_checksum) return false;
  } else if (check && header.shape.codec == Codec::raw) {
    later = header.payload_checksum;  // it goes through memory once less
  } else if (check && checksum(bytes) != header.payload_checksum) {
    return false;
  }
  buffers_.keep({header.seq, header.schema, fault::slotOf(header)},
                {from, fault::termOf(header), std::move(block), later});
  return true;
}

namespace {

// Without a fault nobody can ask for it by the end of the call (core/layout.hpp, kCredits). Never
// so in a later pass of a broadcast, at which letGoOf() does not look.
bool isReleasedEarly(const Layout& layout, ChunkIndex chunk, bool internet) {
  const Layout::Span shard = layout.shardChunks(layout.owner(chunk));
  return chunk.value + creditsFor(internet) < shard.first + shard.count;
}

}  // namespace

// A rank that lacks this result may ask for it if its reducer fails. No copy is needed within a
// host, where the reducer's memory holds it until all ranks have finished with it, or while the
// tensor or a transport's buffer holds it. The buffer is the last choice, because the next message
// would find it in the cache.
void Payloads::keepResult(const DataHeader& header, std::span<const std::byte> bytes,
                          Call* applied_to) {
  BlockPool& pool = group_.host.pool();
  KeptChunk kept{BlockRef(), header.payload_checksum};
  if (bytes.size() >= kWorthHolding) {
    // Only the checksum shows whether the result is still there, in a tensor that a later pass of a
    // broadcast overwrites, or in its reducer's memory.
    const bool with_reducer =
        group_.checksums() && group_.host.transport().readsInPlace(group_.peers[header.src.value]);
    if (!with_reducer && applied_to != nullptr && applied_to->shape.codec == Codec::raw &&
        (group_.checksums() || applied_to->shape.kind != OpKind::broadcast) &&
        isReleasedEarly(applied_to->layout, header.chunk, group_.config.options.internet)) {
      kept.block = pool.refer({applied_to->output(header.chunk), bytes.size()}, nullptr);
      applied_to->keeps_results = true;
    } else if (group_.checksums()) {
      kept.block = group_.host.refer(bytes);
    }
  }
  if (!kept.block) {
    kept.block = pool.allocate(static_cast<std::uint32_t>(bytes.size()));
    streamCopy(kept.block.data(), bytes.data(), bytes.size());  // only a fault has it read
  }
  buffers_.keepResult({header.seq, header.schema, header.chunk}, std::move(kept));
}

void Payloads::letGoOf(const Call& call) {
  buffers_.dropOwn(call.ticket.seq);
  for (std::uint32_t c = 0; call.keeps_results && c < call.layout.chunkCount(); ++c) {
    const ChunkKey key{call.ticket.seq, call.schema, ChunkIndex{c}};
    const KeptChunk* kept = buffers_.result(key);
    if (kept == nullptr || kept->block.data() != call.output(key.chunk)) continue;
    buffers_.keepResult(key, fetchResult(key));
  }
}

// If the reducer has dropped the result since, all ranks have it. A block without bytes says so.
KeptChunk Payloads::fetchResult(const ChunkKey& key) {
  const KeptChunk* kept = buffers_.result(key);
  if (kept == nullptr) return {};
  if (!kept->block.foreign()) return *kept;
  KeptChunk out{group_.host.pool().allocate(kept->block.size()), kept->checksum};
  const std::uint32_t found = copyWithChecksum(out.block.data(), kept->block.view());
  if (found == out.checksum || !group_.checksums()) {
    buffers_.keepResult(key, out);
  } else {
    out.block = group_.host.pool().allocate(0);
  }
  return out;
}

void Payloads::fetchResultsOf(Rank owner) {
  for (const auto& [key, kept] : buffers_.results()) {
    const RoundShape* shape = group_.machine->shapeOf(key.seq, key.schema);
    if (shape == nullptr || fault::protocol::isRelaySlot(key.chunk)) continue;
    const Layout layout = group_.machine->members().layoutOf(*shape, key.seq);
    if (layout.owner(key.chunk) == owner) fetchResult(key);
  }
}

// What is made here.

void Payloads::reduce(const fault::effect::Reduce& what) {
  const RoundShape* shape = group_.machine->shapeOf(what.seq, what.schema);
  if (shape == nullptr) return;
  group_.hook.at(TestPhase::reducing, what.seq);
  const Call* call = calls_.find(what.seq);
  const Layout layout =
      call != nullptr ? call->layout : group_.machine->members().layoutOf(*shape, what.seq);
  Reduction job(group_.config, &group_.memory);
  job.key = {what.seq, what.schema, what.chunk};
  job.shape = *shape;
  const ChunkIndex chunk = fault::protocol::chunkOf(what.chunk);
  job.start = layout.range(chunk).start;
  job.numel = layout.range(chunk).size();
  job.payload_bytes = static_cast<std::uint32_t>(layout.payload(chunk));
  if (call != nullptr && averages(job.shape) && !job.partial() &&
      group_.machine->takesResult(what.seq, chunk)) {
    job.output = call->output(chunk);
  }
  if (call != nullptr) job.tensor = call->original;
  if (call != nullptr && call->places) job.clipping = call->places->clipping.get();
  addInputs(what, call, job);
  chunks_.reduce(job);
  conclude(job);
}

void Payloads::addInputs(const fault::effect::Reduce& what, const Call* call, Reduction& job) {
  const ChunkKey key{job.key.seq, job.key.schema, fault::protocol::chunkOf(job.key.chunk)};
  job.kept = buffers_.takeContributions(job.key);
  what.contributors.forEach([&](Rank rank) {
    if (rank == group_.config.rank) {
      // The tensor may have been completed from elsewhere since the machine decided.
      if (call == nullptr || !group_.machine->holdsInput(key.seq, key.chunk)) return;
      return job.add(rank, call->input(key.chunk), what.own);
    }
    for (const auto& kept : job.kept) {
      if (kept.rank != rank) continue;
      if (kept.checksum) job.unchecked.push_back({job.inputs.size(), *kept.checksum});
      job.add(rank, kept.block.data(), kept.term);
    }
  });
}

void Payloads::conclude(Reduction& job) {
  const auto [seq, schema, chunk] = job.key;
  if (const auto damaged = job.damaged(); !damaged.empty()) return reopen(job, damaged);
  nonfinite_dropped_ += job.left_out;
  if (Norms::wanted(seq)) compareNorms(job);
  const ContributorSet senders = job.unusable ? ContributorSet{} : job.senders();
  if (!senders.empty()) buffers_.keepResult(job.key, std::move(job.result));
  group_.machine.tell<&fault::Machine::onReduced>(group_.host.now(), seq, schema, chunk, senders);
}

// Nobody gets that sum, and the contributions of the others are kept as before.
void Payloads::reopen(Reduction& job, const ContributorSet& damaged) {
  const ContributorSet summed = job.senders();
  for (auto& kept : job.kept) {
    if (damaged.contains(kept.rank)) continue;
    if (summed.contains(kept.rank)) kept.checksum.reset();  // it is known to be right
    buffers_.keep(job.key, std::move(kept));
  }
  const auto [seq, schema, chunk] = job.key;
  group_.machine.tell<&fault::Machine::onDamaged>(group_.host.now(), seq, schema, chunk, damaged);
}

void Payloads::compareNorms(const Reduction& job) {
  // Sums of a host and encoded chunks are left out: their norms say less, or cost more.
  if (!averages(job.shape) || job.shape.codec != Codec::raw || job.partial()) return;
  const Layout layout = group_.machine->members().layoutOf(job.shape, job.key.seq);
  if (layout.shardChunks(layout.owner(job.key.chunk)).first != job.key.chunk.value) return;
  std::pmr::vector<Norms::Sample> samples(&group_.memory);
  for (std::size_t k = 0; k < job.ranks.size(); ++k) {
    if (job.terms[k].ranks == 1) samples.push_back({job.ranks[k], job.inputs[k].data});
  }
  compareNorms(job.key.seq, job.shape.dtype, job.numel, samples);
}

void Payloads::compareNorms(Seq seq, DType dtype, std::uint64_t numel,
                            std::span<const Norms::Sample> samples) {
  const auto odd = norms_.add(dtype, numel, samples);
  if (!odd) return;
  std::array<char, 32> ratio{};
  std::snprintf(ratio.data(), ratio.size(), "%.3g", norms_.of(*odd));
  group_.log(LogLevel::warn, seq,
             "gradients of rank " + std::to_string(odd->value) + " are " + ratio.data() +
                 " times as large as those of most ranks and are still averaged; check its data, "
                 "loss scale and learning rate");
}

void Payloads::addStats(StatsMap& stats) const {
  stats["nonfinite_dropped"] = static_cast<double>(nonfinite_dropped_);
  stats["residual_bytes"] = static_cast<double>(chunks_.residualBytes());
  stats["rejected.flood"] = static_cast<double>(flooded_);
}

}  // namespace papilio::engine
