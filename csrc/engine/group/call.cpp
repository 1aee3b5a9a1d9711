#include "engine/group/call.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

#include "core/kinds.hpp"
#include "engine/kernels/kernels.hpp"

namespace papilio::engine {

void Ticket::fail(const RoundShape& shape, fault::ErrorKind kind, const std::string& text,
                  bool abandoned) const {
  Completion completion;
  completion.seq = seq;
  completion.report.seq = seq;
  completion.report.shape = shape;
  completion.report.outcome = fault::Outcome::local;
  completion.error.kind = kind;
  completion.error.text = text;
  completion.abandoned = abandoned;
  if (done) done(completion);
}

std::byte* Call::output(ChunkIndex chunk) const {
  const std::uint64_t start = layout.range(chunk).start;
  if (!places || places->all.empty()) return data + start * layout.elementSize();
  return places->all[start / shape.numel] + start % shape.numel * layout.elementSize();
}

const std::byte* Call::input(ChunkIndex chunk) const {
  if (!places || places->own == nullptr) {
    std::byte* place = output(chunk);
    const auto was = saved_.find(place);
    return was == saved_.end() ? place : was->second.data();
  }
  return places->own + layout.range(chunk).start % shape.numel * layout.elementSize();
}

std::byte* Call::claimBefore(ChunkIndex chunk) {
  if (!places || places->before == nullptr) return nullptr;
  std::byte* place = output(chunk);
  std::byte* storage = places->before + (place - data);
  return claim(place, {storage, layout.bytes(chunk)}) ? storage : nullptr;
}

void Call::undo() const {
  for (const auto& [place, was] : saved_) std::memcpy(place, was.data(), was.size());
}

void Call::deliver(const fault::Report& report, const ContributorSet& miners) const {
  if (!places || places->all.empty() || report.outcome == fault::Outcome::complete) return;
  // Some of a piece may have come before its rank was gone, and the rest is the next rank's: as a
  // whole it would be nobody's. All have got the same, so all put the same in its place.
  const std::uint64_t each = shape.numel;
  const std::uint32_t size = layout.groupSize();
  ContributorSet whole = ContributorSet::firstN(size);
  for (const auto& chunk : report.chunks) {
    for (std::uint64_t slot = chunk.start / each; slot * each < chunk.stop; ++slot) {
      const Rank rank{static_cast<std::uint32_t>(slot)};
      if (chunk.contributors.count() != 1 || !chunk.contributors.contains(rank)) whole.erase(rank);
    }
  }
  const ContributorSet substitutes = whole - miners;
  for (std::uint32_t slot = 0; slot < size && !substitutes.empty(); ++slot) {
    if (whole.contains(Rank{slot})) continue;
    std::uint32_t from = slot;
    while (!substitutes.contains(Rank{from})) from = (from + 1) % size;
    std::memcpy(places->all[slot], places->all[from], each * layout.elementSize());
  }
}

void Calls::failAll(fault::ErrorKind kind, const std::string& text) {
  for (auto& [seq, call] : std::exchange(calls_, {})) {
    call.undo();
    call.ticket.fail(call.shape, kind, text, true);
  }
}

void scaleHostSums(const std::vector<fault::ReportChunk>& sums, const RoundShape& shape,
                   std::uint32_t ranks, std::byte* tensor, ElementRange within) {
  for (const auto& sum : sums) {
    const auto first = std::max(sum.start, within.start);
    const auto last = std::min(sum.stop, within.stop);
    if (first >= last) continue;
    const double over = fault::combinedIsSum(shape.dtype) ? sum.weight : 1.0;
    const Factor factor = over > 0 ? Factor{timesMean(shape, ranks), over} : Factor{0.0, 1.0};
    scale(shape.dtype, tensor + first * elementSize(shape.dtype), last - first, factor);
  }
}

}  // namespace papilio::engine
