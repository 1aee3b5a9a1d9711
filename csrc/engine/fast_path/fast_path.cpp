#include "engine/fast_path/fast_path.hpp"

#include <sched.h>

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <cstring>
#include <stdexcept>
#include <utility>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "engine/kernels/kernels.hpp"
#include "engine/memory/stream_copy.hpp"

namespace papilio::engine {

namespace {

using Clock = std::chrono::steady_clock;
using fault::Tally;
using Checksums = std::array<std::atomic<std::uint32_t>, Tally::kMostChunks>;  // by chunk
constexpr auto kRelaxed = std::memory_order_relaxed;

// After a longer wait, an ordinary round adds little, and it lets the rank sleep.
constexpr Duration kPatience = 1ms;
// For each slice of a pairwise exchange, this is 1 GB/s. Two ranks that never run at the same time
// would sum only a few slices in each time slice, and an ordinary round is much faster for them.
constexpr Duration kSlicePatience = 16us;
constexpr std::uint64_t kLeastChunk = 32 * 1024;
constexpr std::uint64_t kHeadBytes = 2048;

constexpr const char* kBadMemory =
    "an all-reduce result and its inputs in shared memory are corrupted; test this host's "
    "memory";
constexpr const char* kBadTally =
    "the all-reduce progress counter in shared memory is corrupted; test this host's memory";

// Neither data nor its checksum is valid in another round.
std::uint32_t sealed(std::uint32_t checksum, Seq seq) {
  return checksum ^ static_cast<std::uint32_t>(seq.value);
}

std::uint64_t strideFor(std::uint32_t ranks) { return fastPathCapacity(ranks) + 128; }

std::uint64_t placeOfPairwise(std::uint32_t ranks) {
  constexpr std::uint64_t kPage = 4096;
  return (kHeadBytes + (2 * ranks + 1) * strideFor(ranks) + kPage - 1) / kPage * kPage;
}

}  // namespace

// The memory holds the head, two banks with a sign and data for each rank, the result, and the
// slots of the pairwise exchange. It contains no offsets or lengths. One place suffices for the
// result, because it is written after all ranks have posted, and so have finished with the previous
// one.
struct alignas(128) FastPath::Bank {
  std::atomic<std::uint64_t> tally;
  Checksums made;
};
struct FastPath::Head {
  std::atomic<std::uint64_t> identity;
  std::atomic<std::uint32_t> have_it;
  std::array<Bank, 2> banks;
  std::array<std::atomic<int>, kMaxFastPathRanks> processors;  // that each ran on lately
};
struct alignas(64) FastPath::Sign {
  std::atomic<std::uint64_t> seq;  // written last
  std::atomic<std::uint64_t> terms;
  std::atomic<Clock::rep> came;
  Checksums checksums;
  std::atomic<std::uint16_t> result_digest;
};

std::uint64_t FastPath::memoryFor(std::uint32_t ranks) {
  static_assert(sizeof(Head) <= kHeadBytes);
  return placeOfPairwise(ranks) + (ranks == 2 ? PairwiseExchange::memory() : 0);
}

FastPath::Head& FastPath::head() const { return *reinterpret_cast<Head*>(memory_->data()); }
FastPath::Bank& FastPath::bank() const { return head().banks[bank_]; }
FastPath::Sign& FastPath::sign(std::uint32_t bank, std::uint32_t rank) const {
  return *reinterpret_cast<Sign*>(memory_->data() + kHeadBytes + (bank * ranks_ + rank) * stride_);
}
std::byte* FastPath::data(std::uint32_t bank, std::uint32_t rank) const {
  return reinterpret_cast<std::byte*>(&sign(bank, rank) + 1);
}
Tally FastPath::tally() const { return Tally(bank().tally.load(std::memory_order_acquire)); }

FastPath::FastPath(std::unique_ptr<CommonMemory> memory, std::uint64_t identity, Rank me,
                   std::uint32_t ranks, const fault::GroupOptions& options, TestHook hook)
    : memory_(std::move(memory)),
      me_(me),
      ranks_(ranks),
      stride_(strideFor(ranks)),
      weight_(options.weight),
      drops_nonfinite_(options.nonfinite == fault::NonFinite::drop),
      hook_(std::move(hook)),
      copy_(ranksPerProcessor(ranks), StagedCopy::Use::few),
      inputs_(ranks),
      unchecked_(ranks) {
  if (me == Rank{0}) head().identity = identity;
  if (head().identity != identity) throw std::runtime_error("it is that of another group");
  if (ranks == 2) pairwise_.emplace(memory_->data() + placeOfPairwise(ranks), me);
  ++head().have_it;
}

bool FastPath::allHaveIt() {
  const bool all = head().have_it.load(kRelaxed) == ranks_;
  if (all) memory_->close();
  return all;
}

void FastPath::leave() { --head().have_it; }

template <class Next>
bool FastPath::change(Next next) {
  std::uint64_t word = tally().word();
  while (const std::optional<Tally> wanted = next(Tally(word))) {
    if (bank().tally.compare_exchange_weak(word, wanted->word())) return true;
  }
  return false;
}

void FastPath::callOff(Seq seq) {
  change([seq](Tally now) { return now.calledOff(seq); });
}

void FastPath::post(Seq seq, const RoundShape& shape, std::byte* tensor,
                    std::uint16_t result_digest, Duration queued) {
  seq_ = seq;
  claimed_.reset();
  is_pairwise_ = false;
  if (end() != End::open) return;
  if (terms_ == 0 || shape != shape_) {
    shape_ = shape;
    const std::uint64_t weight = std::bit_cast<std::uint32_t>(weight_);
    terms_ = hashCombine(schemaOf(shape, {}, {}).value, weight << 1 | (drops_nonfinite_ ? 1 : 0));
    bytes_ = shape.numel * elementSize(shape.dtype);
    chunks_ = std::clamp<std::uint32_t>(bytes_ / kLeastChunk, 1, Tally::kMostChunks);
    constexpr std::uint64_t kStep = RunningChecksum::kStep;
    chunk_bytes_ = (bytes_ + chunks_ * kStep - 1) / (chunks_ * kStep) * kStep;
  }
  tensor_ = tensor;
  seen_ = tried_ = 0;
  came_ = Clock::now();
  const Topology host{.ranks = ranks_, .shared_memory = true, .weight = weight_};
  is_pairwise_ = selectFastPath(shape, host) == Algorithm::pairwise;
  is_pairwise_ ? pairwise_->begin(seq, shape, tensor) : postChunks();
  Sign& mine = sign(bank_, me_.value);
  mine.result_digest.store(result_digest, kRelaxed);
  mine.terms.store(terms_, kRelaxed);
  mine.came.store((came_ - queued).time_since_epoch().count(), kRelaxed);
  mine.seq.store(seq.value, std::memory_order_release);
  sayProcessor();
  hook_.inFastPath(TestPhase::posted, seq);
}

void FastPath::postChunks() {
  for (std::uint32_t chunk = 0; chunk < chunks_; ++chunk) {
    const ElementRange at = bytesOf(chunk);
    const auto sum = copy_.copy(data(bank_, me_.value) + at.start, {tensor_ + at.start, at.size()});
    sign(bank_, me_.value).checksums[chunk].store(sealed(sum, seq_), kRelaxed);
  }
}

bool FastPath::lacksRanks() {
  if (end() != End::open || seen_ == ranks_) return false;
  lookForOthers();
  came_ = Clock::now();  // the speed of the exchange is measured from the last arrival
  return seen_ < ranks_ && end() == End::open;
}

FastPath::End FastPath::await(std::uint64_t steps) {
  constexpr Clock::time_point kBusy{};
  auto idle_since = kBusy;
  auto yielded = kBusy;
  while (end() == End::open && steps != 0) {
    if (step()) {
      --steps;
      idle_since = kBusy;
      continue;
    }
    const auto now = Clock::now();
    if (idle_since == kBusy) idle_since = yielded = now;
    const bool crawls =
        is_pairwise_ && now - came_ >= kPatience + pairwise_->summed() * kSlicePatience;
    if (crawls || now - idle_since >= kPatience) {
      giveUp();
    } else if (now - yielded >= kYieldEvery || sharesProcessor()) {
      yielded = now;
      sched_yield();
    }
  }
  return end();
}

int FastPath::sayProcessor() {
  auto& said = head().processors[me_.value];
  const int here = sched_getcpu();
  if (said.load(kRelaxed) != here) said.store(here, kRelaxed);
  return here;
}

bool FastPath::sharesProcessor() {
  const auto& processors = head().processors;
  const int here = sayProcessor();
  const auto same = [here](const auto& processor) { return processor.load(kRelaxed) == here; };
  return std::count_if(processors.begin(), processors.begin() + ranks_, same) > 1;
}

bool FastPath::step() {
  if (const auto chunk = std::exchange(claimed_, std::nullopt)) {
    const auto checksum = make(*chunk, result(), tensor_);
    if (checksum) bank().made[*chunk].store(sealed(*checksum, seq_), kRelaxed);
    change([&](Tally now) { return checksum ? now.withMade(seq_, chunks_) : now.calledOff(seq_); });
    return true;
  }
  if (end() != End::open) return false;
  if (seen_ < ranks_) return lookForOthers();
  if (is_pairwise_) return stepPairwise();
  // The same ones in every round, if all are there: what nobody else reads stays in the cache.
  while (tried_ < chunks_) {
    const std::uint32_t chunk = (me_.value * chunks_ / ranks_ + tried_++) % chunks_;
    if (!change([&](Tally now) { return now.withClaim(seq_, chunk); })) continue;
    claimed_ = chunk;
    hook_.inFastPath(TestPhase::claimed, seq_);
    return true;
  }
  const std::uint64_t word = tally().word();
  return std::exchange(last_tally_, word) != word;
}

bool FastPath::stepPairwise() {
  switch (pairwise_->step()) {
    case PairwiseExchange::Step::none: return false;
    case PairwiseExchange::Step::summed:
      if (pairwise_->summed() == pairwise_->slices() / 2)
        hook_.inFastPath(TestPhase::halfway, seq_);
      break;
    case PairwiseExchange::Step::agreed:
      change([&](Tally now) { return now.withMade(seq_, 1); });
      break;
    case PairwiseExchange::Step::failed: giveUp(); break;
  }
  return true;
}

bool FastPath::lookForOthers() {
  const std::uint32_t before = seen_;
  for (; seen_ < ranks_; ++seen_) {
    const Sign& theirs = sign(bank_, seen_);
    if (theirs.seq.load(std::memory_order_acquire) != seq_.value) break;
    if (theirs.terms.load(kRelaxed) != terms_) giveUp();
  }
  return seen_ != before;
}

// Computes the same bits as an ordinary round, because timing decides which path a call takes.
// Returns their checksum, or nothing if data is corrupted or an ordinary round might omit some.
// `own` is null, or this rank's posted data at a place that needs no check and is still in the
// caches.
std::optional<std::uint32_t> FastPath::make(std::uint32_t chunk, std::byte* out,
                                            const std::byte* own) {
  const ElementRange at = bytesOf(chunk);
  const std::uint64_t numel = at.size() / elementSize(shape_.dtype);
  out += at.start;
  const bool averaged = averages(shape_) && !shape_.strict;
  unchecked_.clear();
  for (std::uint32_t r = 0; r < ranks_; ++r) {
    const bool posted = own == nullptr || r != me_.value;
    inputs_[r] = {(posted ? data(bank_, r) : own) + at.start, averaged ? weight_ : 1.0F};
    if (!posted) continue;
    unchecked_.push_back({r, sealed(sign(bank_, r).checksums[chunk].load(kRelaxed), seq_)});
  }
  bool nonfinite = false;
  std::uint32_t sum = 0;
  if (averaged) {
    const double weights = static_cast<double>(weight_) * ranks_;
    const Factor factor = weights > 0 ? Factor{timesMean(shape_, ranks_), weights} : Factor{0.0};
    sum = reduceChecked(shape_.dtype, inputs_, numel, factor, unchecked_, {out},
                        drops_nonfinite_ ? &nonfinite : nullptr);
  } else {
    sum = reduceStrictChecked(shape_, inputs_, numel, unchecked_, {out});
  }
  if (nonfinite || !std::ranges::all_of(unchecked_, &Unchecked::intact)) return std::nullopt;
  return sum;
}

bool FastPath::take() {
  hook_.inFastPath(TestPhase::taking, seq_);
  const bool taken = is_pairwise_ ? pairwise_->summed() == pairwise_->slices() : takeChunks();
  bank_ ^= 1;
  return taken;
}

bool FastPath::conclude(Attempt& sum) {
  if (end() != End::off) {
    if (!take()) sum.failure = kBadMemory;
    return sum.failure == nullptr;
  }
  const auto kept = breakOff();
  sum.kept = kept.value_or(0);
  if (!kept) sum.failure = kBadTally;
  return false;
}

bool FastPath::takeChunks() {
  std::uint32_t chunk = 0;
  while (chunk < chunks_ && takeChunk(chunk)) ++chunk;
  if (chunk != chunks_) std::copy_n(data(bank_, me_.value), bytes_, tensor_);
  return chunk == chunks_;
}

// Others may have gone on with it, so a damaged result is made again; either of the result and its
// checksum may be what is damaged.
bool FastPath::takeChunk(std::uint32_t chunk) {
  const ElementRange at = bytesOf(chunk);
  const std::uint32_t said = sealed(bank().made[chunk].load(kRelaxed), seq_);
  const std::uint32_t got = copyWithChecksum(tensor_ + at.start, {result() + at.start, at.size()});
  if (got == said) return true;
  const auto again = make(chunk, tensor_, nullptr);
  return again == said || again == got;
}

FastPath::Given FastPath::given(Rank rank) const {
  const Sign& its = sign(bank_ ^ 1, rank.value);
  const Clock::duration came(its.came.load(kRelaxed));
  return {data(bank_ ^ 1, rank.value), {Time{came}, its.result_digest.load(kRelaxed)}};
}

}  // namespace papilio::engine
