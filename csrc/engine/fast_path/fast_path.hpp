// The short way of a small sum within a host (docs/adr/0034). Every rank lays its data into memory
// that all can write to. Who finds everybody's there claims a part, and makes its result. When all
// parts are made the huddle is done, and all copy the one result. Until then any rank can call it
// off, for whatever reason: no tensor has changed, and the call begins as if nothing had happened.
// So it knows no faults, and waits for nobody longer than a moment. Two ranks have another way for
// large tensors, of which a beginning may stay (pairwise.hpp). One thread at a time.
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
  // This rank takes no part in that round; every round is either called off or posted, in order.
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
  // When it is done: the result goes into the tensor. False: it is damaged and so is what it was
  // made of, and the tensor has what this rank has posted. A duet has summed in place; false: the
  // tally is damaged, as it says done before this rank is.
  bool take();
  // When it is off, once: as Duet::breakOff().
  std::optional<std::uint64_t> breakOff() { return is_pairwise_ ? pairwise_->breakOff() : 0; }

  // Calls take() or breakOff() after the end, and sets `kept` and `failure`. Returns true if the
  // tensor holds the whole result.
  bool conclude(Attempt& sum);

  // What a rank has posted to the last huddle that was taken here; any thread, until the next post.
  struct Given {
    const std::byte* data;  // not of a duet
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
  // Two take turns, one for each huddle that is done: when a rank overwrites its data, all have
  // posted since, so all have taken what was made of it.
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
  std::uint32_t tried_ = 0;               // parts that this rank has tried to claim
  std::optional<std::uint32_t> claimed_;  // by this rank, and not made yet
  std::uint64_t last_tally_ = 0;
};

}  // namespace papilio::engine
