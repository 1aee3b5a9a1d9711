#include "engine/fast_path/pairwise.hpp"

#include <gtest/gtest.h>

#include <cfenv>
#include <cstring>
#include <random>
#include <set>
#include <thread>

#include "engine/fast_path/pairwise_rows.hpp"
#include "engine/fast_path/remainder.hpp"
#include "engine/fast_path_ranks.hpp"

namespace papilio::engine::testing {
namespace {

constexpr std::uint64_t kOfSlice = PairwiseExchange::kSlice / sizeof(float);  // elements

RoundShape pairwiseShape(std::uint64_t numel, bool strict = false) {
  RoundShape shape = tolerant(numel);
  shape.strict = strict;
  return shape;
}

// So many elements of the result, and the rank's own behind them.
Bytes resultUpTo(std::uint64_t kept, const Bytes& result, Bytes own) {
  std::copy_n(result.begin(), kept * sizeof(float), own.begin());
  return own;
}

struct Duo {
  explicit Duo(const RoundShape& what, bool equal = false)
      : shape(what), inputs(fastPathInputs(2, shape, 1)) {
    if (equal) inputs[1] = inputs[0];
    tensors = inputs;
    for (std::uint32_t r = 0; r < 2; ++r) ranks[r].post(Seq{1}, shape, tensors[r].data());
  }
  void sum(std::uint32_t slices) {  // at first each sees that the other is there
    for (std::uint32_t k = 0; k < 2 * (slices + 1); ++k) ASSERT_TRUE(ranks[k % 2].step());
  }
  // Both have the same beginning of the mean, and their own data behind it. Returns its slices.
  std::uint64_t expectBrokenOff() {
    const std::uint64_t kept = ranks[0].breakOff().value();
    EXPECT_EQ(ranks[1].breakOff(), kept);
    for (std::uint32_t r = 0; r < 2; ++r) {
      EXPECT_EQ(ranks[r].end(), FastPathEnd::off);
      EXPECT_TRUE(tensors[r] == resultUpTo(kept, meanOfAll(inputs, shape), inputs[r]));
    }
    return kept / kOfSlice;
  }

  FastPathRanks ranks{2};
  RoundShape shape;
  std::vector<Bytes> inputs, tensors;
};

void expectTraded(AesWidth width, std::uint64_t numel, std::uint64_t posted, float factor) {
  const Bytes mine = randomFloating(DType::float32, numel, 1, true);
  const Bytes theirs = randomFloating(DType::float32, numel, 2, true);
  const Bytes next = randomFloating(DType::float32, posted, 3, true);
  Bytes own = mine, slot = theirs, saved(mine.size());
  const Traded sums =
      trade({own.data(), saved.data(), slot.data(), own.size(), next, factor}, width);
  const Bytes right =
      weightedSum(DType::float32, {mine.data(), theirs.data()}, {1, 1}, numel, 1.0, 1 / factor);
  EXPECT_EQ(firstDifference(DType::float32, own.data(), right.data(), numel), numel);
  EXPECT_TRUE(saved == mine);
  EXPECT_TRUE(slot == resultUpTo(posted, next, theirs));
  EXPECT_EQ(sums.came, checksum(theirs));
  EXPECT_EQ(sums.result, checksum(own));
  EXPECT_EQ(sums.posted, checksum(next));
}

TEST(PairwiseExchange, EachLoopSumsSavesAndPosts) {
  for (const AesWidth width : {AesWidth::none, AesWidth::blocks, AesWidth::half_lines}) {
    for (const std::uint64_t numel : {1UL, 32UL, 33UL, 320UL, kOfSlice - 1, kOfSlice}) {
      for (const std::uint64_t posted : {0UL, numel / 2, numel}) {
        SCOPED_TRACE(::testing::Message() << int(width) << ", " << numel << ", " << posted);
        for (const float factor : {1.0F, 0.5F}) {
          expectTraded(std::min(width, widestRows()), numel, posted, factor);
        }
      }
    }
  }
}

// A rank goes on to its next round as soon as it knows how one has ended, so it may be far ahead of
// one that has yet to find out.
TEST(PairwiseExchange, BothKeepTheSameWhoeverStandsStillOrGivesUp) {
  constexpr std::uint64_t kRounds = 4000;
  const std::vector shapes{pairwiseShape(4 * kOfSlice), pairwiseShape(11 * kOfSlice + 1),
                           pairwiseShape(5), pairwiseShape(7 * kOfSlice + 64),
                           pairwiseShape(9 * kOfSlice, true)};
  std::vector<std::vector<Bytes>> inputs;
  std::vector<Bytes> means;
  for (const RoundShape& shape : shapes) {
    inputs.push_back(fastPathInputs(2, shape, static_cast<unsigned>(inputs.size())));
    means.push_back(meanOfAll(inputs.back(), shape));
  }
  FastPathRanks ranks(2);
  std::array<std::uint64_t, 2> seqs{1, 1};
  std::array<Bytes, 2> tensors;
  std::array<int, 2> still{};                   // for so many turns
  std::map<std::uint64_t, std::uint64_t> ends;  // elements that have their result
  std::map<std::size_t, std::set<std::uint64_t>> seen;
  std::mt19937 chance(1);
  while (std::min(seqs[0], seqs[1]) <= kRounds) {
    const std::uint32_t r = chance() % 2;
    if (seqs[r] > kRounds || --still[r] > 0) continue;
    if (chance() % 40 == 0) still[r] = static_cast<int>(chance() % 60);
    const std::size_t kind = seqs[r] % shapes.size();
    if (tensors[r].empty()) {
      tensors[r] = inputs[kind][r];
      ranks[r].post(Seq{seqs[r]}, shapes[kind], tensors[r].data());
    } else if (ranks[r].end() == FastPathEnd::open) {
      chance() % 30 == 0 ? ranks[r].giveUp() : static_cast<void>(ranks[r].step());
    } else {
      const bool done = ranks[r].end() == FastPathEnd::done;
      ASSERT_TRUE(!done || ranks[r].take());
      const std::uint64_t kept = done ? shapes[kind].numel : ranks[r].breakOff().value();
      ASSERT_EQ(ends.emplace(seqs[r], kept).first->second, kept) << "round " << seqs[r];
      ASSERT_TRUE(tensors[r] == resultUpTo(kept, means[kind], inputs[kind][r]));
      seen[kind].insert(kept);
      tensors[r].clear();
      ++seqs[r];
    }
  }
  EXPECT_EQ(seen[1].size(), 13U);  // before each slice, and done
  EXPECT_EQ(seen[4], (std::set<std::uint64_t>{0, shapes[4].numel}));
}

// The other gives up in the moment in which this one finds that all is equal.
TEST(PairwiseExchange, LeavesSomethingForAnOrdinaryRound) {
  const RoundShape shape = pairwiseShape(4 * kOfSlice);
  auto tensors = fastPathInputs(2, shape, 1);
  FastPathRanks room(2);
  std::array exchanges{PairwiseExchange(room.memory().data(), Rank{0}),
                       PairwiseExchange(room.memory().data(), Rank{1})};
  for (std::uint32_t r = 0; r < 2; ++r) exchanges[r].begin(Seq{1}, shape, tensors[r].data());
  for (int k = 0; k < 8; ++k) ASSERT_EQ(exchanges[k % 2].step(), PairwiseExchange::Step::summed);
  ASSERT_EQ(exchanges[0].step(), PairwiseExchange::Step::agreed);
  for (PairwiseExchange& pairwise : exchanges) EXPECT_EQ(pairwise.breakOff(), 3 * kOfSlice);
}

TEST(PairwiseExchange, TheLargestStrictOneIsUndoneWhole) {
  Duo duo(pairwiseShape(4 << 20, true));
  duo.sum(1024);
  EXPECT_TRUE(duo.tensors[0] == meanOfAll(duo.inputs, duo.shape));
  duo.ranks[1].giveUp();
  EXPECT_EQ(duo.expectBrokenOff(), 0U);
}

TEST(PairwiseExchange, NobodyWaitsLongForWhoDiedInIt) {
  Duo duo(pairwiseShape(20 * kOfSlice));
  duo.sum(10);
  ASSERT_EQ(duo.ranks[0].await(), FastPathEnd::off);
  EXPECT_EQ(duo.expectBrokenOff(), 10U);
}

// No single wait is long.
TEST(PairwiseExchange, IsOffWhenItCrawls) {
  Duo duo(pairwiseShape(100 * kOfSlice));
  std::jthread waiter([&] { duo.ranks[0].await(); });
  while (duo.ranks[1].end() == FastPathEnd::open) {
    const auto until = std::chrono::steady_clock::now() + 200us;
    while (std::chrono::steady_clock::now() < until) std::this_thread::yield();
    duo.ranks[1].step();
  }
  waiter.join();
  EXPECT_LT(duo.expectBrokenOff(), 50U);
}

TEST(PairwiseExchange, ADamagedSliceCostsNobodyItsData) {
  for (std::uint32_t contributor = 0; contributor < 2; ++contributor) {
    for (std::uint32_t slice = 0; slice < 8; ++slice) {
      Duo duo(pairwiseShape(7 * kOfSlice + 21));
      duo.sum(slice);
      duo.ranks.damage(
          std::span(duo.inputs[contributor]).subspan(slice * PairwiseExchange::kSlice, 64));
      duo.ranks.finish();
      EXPECT_LE(duo.expectBrokenOff(), slice);
    }
  }
}

TEST(PairwiseExchange, DamageThatGivesBothTheSameSumIsFound) {
  Duo duo(pairwiseShape(8 * kOfSlice), true);
  duo.sum(5);
  for (int k = 0; k < 2; ++k)
    duo.ranks.damage(std::span(duo.inputs[0]).subspan(5 * PairwiseExchange::kSlice, 64));
  duo.ranks.finish();
  EXPECT_LE(duo.expectBrokenOff(), 5U);
}

TEST(PairwiseExchange, TakesNothingOfAnEarlierRound) {
  Duo duo(pairwiseShape(8 * kOfSlice), true);
  const auto memory = duo.ranks.memory().last(PairwiseExchange::memory());
  const Bytes earlier(memory.begin(), memory.end());
  duo.ranks[0].giveUp();
  duo.tensors = duo.inputs = std::vector(2, fastPathInputs(1, duo.shape, 2)[0]);
  for (std::uint32_t r = 0; r < 2; ++r) duo.ranks[r].post(Seq{2}, duo.shape, duo.tensors[r].data());
  std::ranges::copy(earlier, memory.begin());
  duo.ranks.finish();
  EXPECT_EQ(duo.expectBrokenOff(), 0U);
}

TEST(PairwiseExchange, SurvivesThatAllItsMemoryIsOverwritten) {
  for (const int value : {0x00, 0x01, 0xff}) {
    Duo duo(pairwiseShape(12 * kOfSlice));
    duo.sum(7);
    std::ranges::fill(duo.ranks.memory().last(PairwiseExchange::memory()),
                      static_cast<std::byte>(value));
    duo.ranks[1].await();
    EXPECT_LE(duo.expectBrokenOff(), 7U);
  }
}

TEST(PairwiseExchange, AnImpossibleProgressCounterIsNotBelieved) {
  for (const std::uint64_t slices : {2U, 11U, 9000U}) {
    Duo duo(pairwiseShape(20 * kOfSlice));
    duo.sum(10);
    duo.ranks[0].await();
    const auto memory = duo.ranks.memory();
    const Bytes before(memory.begin(), memory.end());
    ASSERT_EQ(duo.ranks[0].breakOff(), 10 * kOfSlice);
    std::byte* place = &*std::ranges::mismatch(memory, before).in1;
    *reinterpret_cast<std::uint64_t*>(place) += slices - 10;
    EXPECT_EQ(duo.ranks[1].breakOff(), std::nullopt);
  }
}

TEST(PairwiseExchange, EndsWhereOneRoundsOtherwise) {
  Duo duo(pairwiseShape(12 * kOfSlice));
  duo.sum(6);
  std::fesetround(FE_UPWARD);
  duo.ranks[1].step();
  std::fesetround(FE_TONEAREST);
  duo.ranks.finish();
  EXPECT_EQ(duo.expectBrokenOff(), 6U);
}

// A sum of four elements at rank 1, of which the first has its result.
struct RemainderOfFour : ::testing::Test {
  using Chunks = std::vector<fault::ReportChunk>;
  using Values = std::array<float, 4>;

  fault::Report conclude(fault::Outcome outcome, Chunks chunks) {
    end.report.outcome = outcome;
    end.report.chunks = std::move(chunks);
    return rest.conclude(end).report;
  }
  static fault::ReportChunk ofBoth(std::uint64_t start, std::uint64_t stop) {
    return {start, stop, fault::Source::reduced, ContributorSet::firstN(2), 2};
  }
  static fault::ReportChunk own(std::uint64_t start, std::uint64_t stop,
                                fault::Source source = fault::Source::local) {
    return {start, stop, source, only(Rank{1}), 1};
  }

  Values values{9, 1, 2, 3};
  Remainder rest{reinterpret_cast<std::byte*>(values.data()),
                 tolerant(4, DType::float32, ReduceOp::sum), ofBoth(0, 1), fault::Fallback::local,
                 Rank{1}};
  Completion end;
};

TEST_F(RemainderOfFour, IsReportedWithWhatCameBefore) {
  using enum fault::Outcome;
  const fault::Report whole = conclude(complete, {ofBoth(0, 3)});
  EXPECT_EQ(whole.chunks, Chunks{ofBoth(0, 4)});
  EXPECT_TRUE(whole.outcome == complete && whole.shape.numel == 4 && whole.nbytes == 16);
  const fault::Report alone = conclude(local, {own(0, 3, fault::Source::reduced)});
  EXPECT_EQ(alone.chunks, (Chunks{ofBoth(0, 1), own(1, 4, fault::Source::reduced)}));
  EXPECT_EQ(alone.outcome, degraded);
  EXPECT_EQ(conclude(degraded, {own(0, 2), ofBoth(2, 3)}).chunks,
            (Chunks{ofBoth(0, 1), own(1, 3), ofBoth(3, 4)}));
  EXPECT_EQ(values, (Values{9, 1, 2, 3}));
}

TEST_F(RemainderOfFour, GetsTheFallbackIfItHasNoResult) {
  const Chunks explained{ofBoth(0, 1), own(1, 4)};
  EXPECT_EQ(conclude(fault::Outcome::local, {own(0, 3)}).chunks, explained);
  EXPECT_EQ(values, (Values{9, 2, 4, 6}));
  rest.fallback = fault::Fallback::zero;
  EXPECT_EQ(conclude(fault::Outcome::local, {}).chunks, explained);  // it has never begun
  EXPECT_EQ(values, (Values{9, 0, 0, 0}));
}

TEST_F(RemainderOfFour, ClaimsNothingAfterTheEngineHasFailed) {
  end.abandoned = true;
  EXPECT_TRUE(conclude(fault::Outcome::local, {}).chunks.empty());
  EXPECT_EQ(values, (Values{9, 1, 2, 3}));
}

}  // namespace
}  // namespace papilio::engine::testing
