// The fast path for a small sum within a host (docs/adr/0034). Every rank posts its data to shared
// memory. A rank that finds the data of all ranks claims a chunk and reduces it. When all chunks
// are reduced, the attempt is done, and all ranks copy the same result. Until then, any rank can
// cancel the attempt for any reason. No tensor has changed, so the call begins again as an ordinary
// round. The fast path therefore handles no faults, and waits only briefly. Two ranks exchange
// large tensors pairwise instead, and may keep a finished prefix (pairwise.hpp). Only one thread at
// a time may use it.
#pragma once

#include <atomic>
#include <chrono>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "core/layout.hpp"
#include "core/selector.hpp"
#include "engine/diagnostics/test_hook.hpp"
#include "engine/fast_path/attempt.hpp"
#include "engine/fast_path/pairwise.hpp"
#include "engine/kernels/checked_sum.hpp"
#include "engine/memory/staged_copy.hpp"
#include "engine/transport.hpp"
#include "fault/options.hpp"
#include "fault/tally.hpp"

namespace papilio::engine {

class FastPath {
 public:
  using End = fault::Tally::End;
  static std::uint64_t memoryFor(std::uint32_t ranks);

  // Rank 0 writes `identity` into new memory; the others throw std::runtime_error if it has
  // another.
  FastPath(std::unique_ptr<CommonMemory> memory, std::uint64_t identity, Rank me,
           std::uint32_t ranks, const fault::GroupOptions& options,
           TestHook hook = TestHook(nullptr));

  bool allHaveIt();  // the memory
  void leave();      // then they have not; any thread, once
  // Cancels the attempt for that round. Every round must be either cancelled or posted, in order.
  void callOff(Seq seq);
  // selectFastPath() must accept the shape. Nothing is posted to a round that is off already.
  // `queued` is how long the call has waited for earlier ones, which does not count as lag.
  void post(Seq seq, const RoundShape& shape, std::byte* tensor, std::uint16_t result_digest = 0,
            Duration queued = {});
  // Returns true if the round is open and another rank has not posted yet. It does not wait.
  bool lacksRanks();
  // Steps until the end, or for `steps` steps. It gives up when progress is too slow.
  End await(std::uint64_t steps = UINT64_MAX);
  bool sharesProcessor();
  // Does what can be done now, one thing at most. False: nothing.
  bool step();
  void giveUp() { callOff(seq_); }
  End end() const { return tally().endOf(seq_); }
  // Copies the result of a finished attempt into the tensor. Returns false if both the result and
  // its inputs are corrupted; the tensor then has what this rank posted. A pairwise exchange has
  // summed in place, and false means that the corrupted tally says `done` before this rank has
  // finished.
  bool take();
  // Call it once after a cancellation; see PairwiseExchange::breakOff().
  std::optional<std::uint64_t> breakOff() { return is_pairwise_ ? pairwise_->breakOff() : 0; }

  // Calls take() or breakOff() after the end, and sets `kept` and `failure`. Returns true if the
  // tensor holds the whole result.
  bool conclude(Attempt& sum);

  // What a rank posted to the last attempt that take() has finished. Any thread may read it until
  // the next post().
  struct Given {
    const std::byte* data;  // not for a pairwise exchange
    fault::Posted posted;
  };
  Given given(Rank rank) const;

 private:
  struct Head;
  struct Bank;
  struct Sign;
  Head& head() const;
  Bank& bank() const;
  Sign& sign(std::uint32_t bank, std::uint32_t rank) const;
  std::byte* data(std::uint32_t bank, std::uint32_t rank) const;
  std::byte* result() const { return data(2, 0); }
  ElementRange bytesOf(std::uint32_t chunk) const { return partOf(bytes_, chunk_bytes_, chunk); }
  fault::Tally tally() const;
  template <class Next>
  bool change(Next next);  // the tally; false: `next` has refused
  void postChunks();
  bool stepPairwise();
  bool lookForOthers();
  int sayProcessor();
  std::optional<std::uint32_t> make(std::uint32_t chunk, std::byte* out, const std::byte* own);
  bool takeChunks();
  bool takeChunk(std::uint32_t chunk);

  const std::unique_ptr<CommonMemory> memory_;
  const Rank me_;
  const std::uint32_t ranks_;
  const std::uint64_t stride_;  // from sign to sign
  const float weight_;
  const bool drops_nonfinite_;
  TestHook hook_;
  // Two banks alternate with each finished attempt. When a rank overwrites its data, all ranks have
  // posted again, so all have copied the result that used that data.
  std::uint32_t bank_ = 0;
  StagedCopy copy_;
  std::vector<CodedInput> inputs_;
  std::vector<Unchecked> unchecked_;
  std::optional<PairwiseExchange> pairwise_;  // of two ranks

  // The round.
  Seq seq_;
  RoundShape shape_;
  std::chrono::steady_clock::time_point came_;
  bool is_pairwise_ = false;
  std::uint64_t terms_ = 0;  // hash of all that has to be equal
  std::byte* tensor_ = nullptr;
  std::uint64_t bytes_ = 0;
  std::uint64_t chunk_bytes_ = 0;
  std::uint32_t chunks_ = 0;
  std::uint32_t seen_ = 0;                // ranks before this one have posted
  std::uint32_t tried_ = 0;               // the chunks that this rank has tried to claim
  std::optional<std::uint32_t> claimed_;  // by this rank, and not made yet
  std::uint64_t last_tally_ = 0;
};

}  // namespace papilio::engine
