#include <gtest/gtest.h>

#include <random>
#include <set>

#include "engine/huddlers.hpp"
#include "engine/way_trial.hpp"

namespace papilio::engine::testing {
namespace {

constexpr std::uint64_t kLap = 3 * 8192;  // elements, of three ranks

Bytes joined(const Bytes& mean, std::uint64_t numel, Bytes own) {
  std::copy_n(mean.begin(), numel * sizeof(float), own.begin());
  return own;
}

// The third call of a size goes past the caches.
TEST(Laps, AllGetTheMeanInEverySizeAndEitherWay) {
  for (const std::uint32_t n : {3U, 4U, 7U, 8U}) {
    Huddlers ranks(n);
    Seq seq;
    for (const std::uint64_t numel : {131'073U, 300'001U, 1'048'576U}) {
      const RoundShape shape = tolerant(numel);
      ASSERT_TRUE(Huddle::takes(n, shape, 1));
      const auto inputs = huddleInputs(n, shape, n);
      const Bytes mean = meanOfAll(inputs, shape);
      for (int call = 0; call < 4; ++call) {
        auto tensors = inputs;
        ASSERT_EQ(ranks.play(Seq{++seq.value}, shape, tensors), HuddleEnd::done);
        for (std::uint32_t r = 0; r < n; ++r) {
          ASSERT_TRUE(ranks[r].take());
          ASSERT_TRUE(tensors[r] == mean) << n << " ranks, " << numel << ", call " << call;
        }
      }
    }
  }
}

TEST(Laps, AreForPlainSumsOfAFewRanks) {
  const RoundShape shape = tolerant(1 << 20);
  EXPECT_FALSE(Huddle::takes(9, shape, 1));
  EXPECT_FALSE(Huddle::takes(4, shape, 0.3F));
  EXPECT_FALSE(Huddle::takes(4, tolerant((1 << 20) + 1), 1));
  EXPECT_FALSE(Huddle::takes(4, tolerant(1 << 20, DType::int32, ReduceOp::sum), 1));
}

// Who knows how a round has ended goes on to the next, while another one stands still in any lap.
TEST(Laps, AllKeepTheSameBeginningWhoeverStandsStillOrGivesUp) {
  constexpr std::uint64_t kRounds = 600;
  std::array shapes{tolerant(6 * kLap), tolerant(5), tolerant(7 * kLap - 9),
                    tolerant(7 * kLap - 1)};
  shapes.back().strict = true;
  std::vector<std::vector<Bytes>> inputs;
  std::vector<Bytes> means;
  for (const RoundShape& shape : shapes) {
    inputs.push_back(huddleInputs(3, shape, static_cast<unsigned>(means.size())));
    means.push_back(meanOfAll(inputs.back(), shape));
  }
  Huddlers ranks(3);
  struct Place {
    std::uint64_t seq = 1;
    Bytes tensor;  // empty until it is posted
    int still = 0;
  };
  std::array<Place, 3> places;
  std::map<std::uint64_t, std::uint64_t> kept_in;
  std::set<std::uint64_t> ends;
  std::mt19937 chance(1);
  while (std::ranges::any_of(places, [](const Place& p) { return p.seq <= kRounds; })) {
    const std::uint32_t r = chance() % 3;
    Place& at = places[r];
    if (at.seq > kRounds || --at.still > 0) continue;
    if (chance() % 200 == 0) at.still = static_cast<int>(chance() % 150);
    const std::size_t kind = at.seq % shapes.size();
    if (at.tensor.empty()) {
      at.tensor = inputs[kind][r];
      ranks[r].post(Seq{at.seq}, shapes[kind], at.tensor.data());
    } else if (chance() % 100 == 0) {
      ranks[r].giveUp();
    } else if (!ranks[r].step() && ranks[r].end() != HuddleEnd::open) {
      const bool done = ranks[r].end() == HuddleEnd::done;
      ASSERT_TRUE(!done || ranks[r].take());
      const std::uint64_t kept = done ? shapes[kind].numel : ranks[r].breakOff().value();
      ASSERT_EQ(kept_in.emplace(at.seq, kept).first->second, kept) << "round " << at.seq;
      ASSERT_TRUE(at.tensor == joined(means[kind], kept, inputs[kind][r])) << "round " << at.seq;
      ASSERT_TRUE(done || !shapes[kind].strict || kept == 0);
      if (kind == 0) ends.insert(kept);
      at.tensor.clear();
      ++at.seq;
    }
  }
  EXPECT_EQ(ends.size(), 7U);  // before each lap, and after the last
}

class LapsOfThree : public ::testing::Test {
 protected:
  // Rank 2 has posted the third lap, and stands still; the others have made it and posted the next.
  void runAhead() {
    runTo(2);
    for (const std::uint32_t r : {0U, 1U}) drain(r);
  }
  // All have posted that lap, and nothing of it is made.
  void runTo(int lap) {
    for (std::uint32_t r = 0; r < 3; ++r) ranks[r].post(Seq{1}, shape, tensors[r].data());
    for (int k = 0; k < lap; ++k) {
      drain(0);
      for (const std::uint32_t r : {1U, 2U}) ranks[r].step();
    }
  }
  void drain(std::uint32_t r) {
    while (ranks[r].step()) continue;
  }
  void damageThirdLap(const Bytes& of) {
    ranks.damage(std::span(of).subspan(3 * kLap * 4 - 64, 64));
  }
  void expectKept(std::uint32_t r, std::uint64_t laps) {
    ASSERT_EQ(ranks[r].await(), HuddleEnd::off);
    EXPECT_EQ(ranks[r].breakOff(), laps * kLap);
    EXPECT_TRUE(tensors[r] == joined(mean, laps * kLap, inputs[r]));
  }

  RoundShape shape = tolerant(7 * kLap);
  const std::vector<Bytes> inputs = huddleInputs(3, shape, 1);
  const Bytes mean = meanOfAll(inputs, shape);
  std::vector<Bytes> tensors = inputs;
  Huddlers ranks{3};
};

TEST_F(LapsOfThree, DamagedDataEndsThemAndCostsNoGradient) {
  runTo(2);
  damageThirdLap(inputs[1]);
  for (const std::uint32_t r : {0U, 1U, 2U}) expectKept(r, 2);
}

TEST_F(LapsOfThree, WhoWasStoppedTakesTheLapThatOthersHaveMade) {
  runAhead();
  for (const std::uint32_t r : {0U, 1U, 2U}) expectKept(r, 3);
}

TEST_F(LapsOfThree, ADamagedResultIsMadeAgain) {
  runAhead();
  damageThirdLap(mean);
  ASSERT_EQ(ranks.finish(), HuddleEnd::done);
  EXPECT_TRUE(ranks[2].take());
  EXPECT_TRUE(tensors[2] == mean);
}

TEST_F(LapsOfThree, WhoCanNotMakeItAgainFailsAlone) {
  runAhead();
  damageThirdLap(mean);
  damageThirdLap(inputs[0]);
  ASSERT_EQ(ranks[2].await(), HuddleEnd::done);
  EXPECT_FALSE(ranks[2].take());
  EXPECT_TRUE(tensors[2] == joined(mean, 2 * kLap, inputs[2]));
  for (const std::uint32_t r : {0U, 1U}) expectKept(r, 3);
}

TEST_F(LapsOfThree, AStrictCallPutsAllBack) {
  shape.strict = true;
  runAhead();
  ASSERT_TRUE(tensors[0] == joined(mean, 3 * kLap, inputs[0]));
  damageThirdLap(mean);
  damageThirdLap(inputs[0]);
  ASSERT_EQ(ranks[2].await(), HuddleEnd::done);
  EXPECT_FALSE(ranks[2].take());
  EXPECT_TRUE(tensors[2] == inputs[2]);
  for (const std::uint32_t r : {0U, 1U}) expectKept(r, 0);
}

TEST(WayTrial, FollowsTheFasterWayThoughCallsAreInterrupted) {
  WayTrial trial;
  std::mt19937 chance(1);
  for (const Store faster : {Store::through, Store::past, Store::through}) {
    int slower = 0;
    for (int call = 0; call < 600; ++call) {
      const bool right = trial.way() == faster;
      slower += right ? 0 : 1;
      trial.learn((right ? 1.0 : 1.2) + (chance() % 10 == 0 ? 5 : 0));
    }
    EXPECT_LT(slower, 90);
  }
}

}  // namespace
}  // namespace papilio::engine::testing
