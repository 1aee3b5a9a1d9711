// Corrupts messages for tests (tests/faults/chaos). It flips a bit of a payload after the checksum
// was computed and before the transport gets it, so it works with every transport. Only the thread
// that drives the engine uses it.
//
// Each group reads PAPILIO_TEST_DAMAGE=phase:seq:copies once. For each contribution (phase
// "contributing") or result ("returning") of the collective `seq`, the first `copies` that this
// rank sends to each receiver are corrupted. With "to=R" in place of `copies`, everything for rank
// R is corrupted before the checksum is computed, so the checksum does not reveal it. If the
// variable is unset, a message costs one comparison.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <utility>

#include "core/wire.hpp"
#include "engine/diagnostics/test_hook.hpp"
#include "engine/memory/block_pool.hpp"

namespace papilio::engine {

class TestDamage {
 public:
  // Throws std::invalid_argument for a text that it does not understand; nullptr: off.
  explicit TestDamage(const char* text);

  // Call this just before the transport gets the message. It corrupts a copy, because the original
  // may be a result that this rank keeps.
  void onSend(TestPhase phase, DataHeader& header, Rank to, BlockPool& pool, BlockRef& payload) {
    if (header.seq == seq_ && phase == phase_ && payload) [[unlikely]] {
      damage(header, to, pool, payload);
    }
  }

  bool watches(Seq seq) const { return seq == seq_; }
  bool on() const { return seq_ != Seq{0}; }
  std::uint64_t bytes() const { return bytes_; }  // damaged so far

 private:
  void damage(DataHeader& header, Rank to, BlockPool& pool, BlockRef& payload);

  TestPhase phase_ = TestPhase::before;
  Seq seq_;  // 0: off; collectives count from 1
  std::uint32_t copies_ = 0;
  std::optional<Rank> unseen_by_;
  std::uint64_t bytes_ = 0;
  std::map<std::pair<Rank, ChunkIndex>, std::uint32_t> sent_;
};

}  // namespace papilio::engine
