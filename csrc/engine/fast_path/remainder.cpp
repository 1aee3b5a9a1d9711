#include "engine/fast_path/remainder.hpp"

#include <algorithm>
#include <cstring>

#include "core/kinds.hpp"
#include "engine/kernels/kernels.hpp"

namespace papilio::engine {

bool Remainder::untouched(const Completion& rest) {
  const auto local = [](const auto& chunk) { return chunk.source == fault::Source::local; };
  return !rest.abandoned && std::ranges::all_of(rest.report.chunks, local);
}

Completion Remainder::conclude(Completion rest) const {
  fault::Report& report = rest.report;
  report.shape = shape;
  if (rest.abandoned) return rest;
  auto& chunks = report.chunks;
  if (untouched(rest)) {
    chunks.assign(1, {0, numel(), fault::Source::local, only(me), 1.0});
    if (fallback == fault::Fallback::zero) {
      std::memset(data(), 0, numel() * elementSize(shape.dtype));
    } else {
      scale(shape.dtype, data(), numel(), timesMean(shape, ahead.contributors.count()));
    }
  }
  for (auto& chunk : chunks) chunk.start += ahead.stop, chunk.stop += ahead.stop;
  if (chunks[0].source == ahead.source && chunks[0].contributors == ahead.contributors) {
    chunks[0].start = 0;
  } else {
    chunks.insert(chunks.begin(), ahead);
  }
  if (report.outcome == fault::Outcome::local) report.outcome = fault::Outcome::degraded;
  report.nbytes = shape.numel * elementSize(shape.dtype);
  return rest;
}

}  // namespace papilio::engine
