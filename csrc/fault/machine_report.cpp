// What happened in one collective, as its report says it.
#include <algorithm>

#include "core/kinds.hpp"
#include "fault/machine.hpp"

namespace papilio::fault {

// What a chunk holds without a result: this rank's data, or that of its host.
std::vector<ReportChunk> Machine::localOf(const Local& local, ChunkIndex chunk) const {
  const auto within = local.layout.range(chunk);
  const auto weight = static_cast<double>(config_.options.weight);
  const bool zeroed = config_.options.fallback == Fallback::zero;
  if (!local.host.combined() || zeroed) {
    return {{within.start, within.stop, Source::local, only(members_.me()), weight}};
  }
  std::vector<ReportChunk> out;
  for (ReportChunk range : local.host.ranges) {
    range.start = std::max(range.start, within.start);
    range.stop = std::min(range.stop, within.stop);
    if (range.start < range.stop) out.push_back(range);
  }
  return out;
}

// After an error the tensor is as it was, or all of it is explained.
Report Machine::reportOf(Seq seq, const Local& local, bool failed) {
  Report out;
  out.chunks = std::exchange(spare_chunks_, {});
  out.shape = local.shape;
  out.seq = seq;
  out.nbytes = local.shape.numel * elementSize(local.shape.dtype);
  out.self_suspect = paused_at_ > local.entered;
  const protocol::Round* round = core_.mine(seq);
  const auto all = members_.all();
  bool touched = local.host.combined();
  for (std::uint32_t c = 0; round != nullptr && c < local.layout.chunkCount(); ++c) {
    touched = touched || round->applied(ChunkIndex{c}) != nullptr;
  }
  const std::uint64_t local_before = counters_.kept_bytes;
  bool complete = !failed;
  bool alone = sums(local.shape.kind);
  ContributorSet missing;
  ContributorSet dropped;
  const auto add = [&](const ReportChunk& entry, const ContributorSet& expected) {
    missing = missing | (expected - entry.contributors);
    complete = complete && entry.contributors == expected;
    alone = alone && entry.contributors == only(members_.me());
    ReportChunk* last = out.chunks.empty() ? nullptr : &out.chunks.back();
    const bool same = last != nullptr && last->source == entry.source &&
                      last->contributors == entry.contributors && last->weight == entry.weight;
    same ? static_cast<void>(last->stop = entry.stop) : out.chunks.push_back(entry);
  };
  for (std::uint32_t c = 0; c < local.layout.chunkCount(); ++c) {
    const ChunkIndex chunk{c};
    const bool others =
        local.shape.kind == OpKind::gather && members_.me().value != local.shape.root;
    if (others && !failed && !round->answered(chunk)) continue;  // only the root gets it
    if (round == nullptr || round->applied(chunk) == nullptr) {
      for (const ReportChunk& entry : localOf(local, chunk)) add(entry, all);
      if (touched && local.host.holders.empty()) {  // the caller of a split sum has its input
        counters_.kept_bytes += local.layout.bytes(chunk);
        effects_.push_back(effect::FillLocal{seq, chunk});
      }
      continue;
    }
    const protocol::Made& made = *round->applied(chunk);
    const Rank owner = local.layout.owner(chunk);
    const auto within = local.layout.range(chunk);
    dropped = dropped | made.dropped;
    const bool original = made.isOriginal(owner, config_.options.miners);
    add({within.start, within.stop, original ? Source::reduced : Source::redone, made.from,
         made.weight},
        sums(local.shape.kind) ? all : only(owner) & all);
  }
  out.outcome = complete ? Outcome::complete : alone ? Outcome::local : Outcome::degraded;
  if (const auto bytes = counters_.kept_bytes - local_before; bytes != 0) {
    effects_.emplace_back(effect::Notify{fallbackOf(members_.me(), seq, bytes)});
  }
  if (!failed) blame(out, missing, dropped);
  return out;
}

void Machine::blame(Report& report, const ContributorSet& missing,
                    const ContributorSet& dropped) const {
  missing.forEach([&](Rank rank) {
    if (dropped.contains(rank)) {
      report.blamed.emplace(rank, Reason::nonfinite);
    } else if (members_.blacklist().contains(rank) || members_.gone(rank)) {
      report.blamed.emplace(rank, members_.blameFor(rank));
    } else {
      report.late.insert(rank);  // it ended this one early, or others have banned it
    }
  });
}

}  // namespace papilio::fault
