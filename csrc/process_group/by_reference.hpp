// Between the engine and the device lane (docs/adr/0015): the engine's round over a table of
// references says whose elements count, and the lane adds these up.
#pragma once

#include "core/reference.hpp"
#include "device_lane/round.hpp"
#include "engine/engine.hpp"

namespace papilio::pg {

// `table` is the engine's until its round is over.
inline engine::AllreduceRequest requestByReference(ReferenceTable& table, const RoundShape& shape) {
  engine::AllreduceRequest out{table.data(), shape};
  out.by_reference = true;
  return out;
}

// For their weighted mean; without contributors where the round has given no result.
inline device::Round::Decision decisionOf(const engine::Completion& done,
                                          const ReferenceTable& table) {
  device::Round::Decision out;
  out.seq = done.seq;
  // A table is one chunk: there is one answer for all of it.
  if (done.error || done.report.chunks.size() != 1) return out;
  const auto& chunk = done.report.chunks.front();
  if (chunk.source == fault::Source::local) return out;
  out.contributors = chunk.contributors;
  out.rows = table;
  out.factor.over = chunk.weight;
  return out;
}

}  // namespace papilio::pg
