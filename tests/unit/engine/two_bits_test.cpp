// What is special about int2: its levels, and error feedback in both directions. codec_test.cpp
// compares its bits with the oracle's.
#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cmath>
#include <cstring>
#include <functional>
#include <random>

#include "core/wire.hpp"
#include "engine/cluster.hpp"
#include "engine/codec_oracle.hpp"
#include "engine/kernels/codec.hpp"
#include "engine/kernels/error_feedback.hpp"

namespace papilio::engine::testing {
namespace {

using Floats = std::vector<float>;
using Doubles = std::vector<double>;

const std::byte* bytesOf(const Floats& values) {
  return reinterpret_cast<const std::byte*>(values.data());
}

Floats normals(std::uint64_t numel, unsigned seed) {
  std::mt19937 random(seed);
  std::normal_distribution<float> normal;
  Floats out(numel);
  for (float& value : out) value = normal(random);
  return out;
}

// Student's t with two degrees of freedom, whose variance is infinite.
Floats heavyTails(std::uint64_t numel, unsigned seed) {
  std::mt19937 random(seed);
  Floats out(numel);
  for (float& value : out) {
    const double u = (static_cast<double>(random()) + 0.5) / 0x1p32;
    value = static_cast<float>((2 * u - 1) / std::sqrt(2 * u * (1 - u)));
  }
  return out;
}

double rootMeanSquare(const Doubles& values) {
  double sum = 0;
  for (const double value : values) sum += value * value;
  return std::sqrt(sum / static_cast<double>(values.size()));
}

// One direction of the traffic. The oracle decodes it.
class Channel {
 public:
  explicit Channel(bool with_feedback = true) : with_feedback_(with_feedback) {}

  Floats send(const Floats& values) {
    RoundShape shape = tolerant(values.size());
    shape.codec = Codec::int2;
    const ErrorFeedback::Source source{nullptr,         &shape,        ChunkIndex{0},
                                       bytesOf(values), values.size(), Seq{1}};
    Bytes payload(payloadBytes(Codec::int2, sizeof(float), values.size()));
    feedback_.encode(source, payload.data());
    if (with_feedback_) feedback_.onCounted(source);
    const Bytes arrived = decoded(Codec::int2, DType::float32, payload, values.size());
    Floats out(values.size());
    std::memcpy(out.data(), arrived.data(), arrived.size());
    return out;
  }

  // The sum of what has arrived in these rounds, minus the sum of what was sent.
  Doubles drift(unsigned rounds, const std::function<Floats(unsigned)>& valuesOf) {
    Doubles out;
    for (unsigned round = 0; round < rounds; ++round) {
      const Floats values = valuesOf(round);
      const Floats arrived = send(values);
      out.resize(values.size());
      for (std::size_t i = 0; i < out.size(); ++i) out[i] += arrived[i] - values[i];
    }
    return out;
  }

 private:
  bool with_feedback_;
  ErrorFeedback feedback_;
};

TEST(TwoBits, HasAQuarterOfTheBytesAndNearlyTheLeastError) {
  constexpr std::uint64_t kNumel = 1 << 16;
  EXPECT_LE(100 * payloadBytes(Codec::int2, 4, kNumel), 27 * payloadBytes(Codec::int8, 4, kNumel));
  // The best four levels for a normal distribution leave 0.343.
  const auto error = Channel().drift(1, [](unsigned) { return normals(kNumel, 1); });
  EXPECT_LT(rootMeanSquare(error), 0.37);
}

TEST(TwoBits, ANanIsSeenAndSpoilsNoOtherElement) {
  for (const float bad : {std::nanf(""), HUGE_VALF, -HUGE_VALF}) {
    Floats values = normals(600, 2);
    values[300] = 0;
    const Floats fine = Channel().send(values);
    values[300] = bad;
    Channel channel;
    Floats arrived = channel.send(values);
    ASSERT_TRUE(std::isnan(arrived[300]));
    arrived[300] = 0;
    EXPECT_EQ(arrived, fine);
    for (const float value : channel.send(normals(600, 3))) ASSERT_LT(std::abs(value), 5);
  }
}

TEST(TwoBits, ZerosStayZerosEvenIfTheyHaveAResidual) {
  Channel channel;
  for (unsigned round = 0; round < 20; ++round) {
    Floats values = normals(1000, round);
    for (std::size_t i = round % 3; i < values.size(); i += 50) values[i] = 0;
    const Floats arrived = channel.send(values);
    for (std::size_t i = round % 3; i < values.size(); i += 50) ASSERT_EQ(arrived[i], 0) << i;
  }
}

TEST(TwoBits, ARoundOfZerosNeitherSendsNorLosesTheResidual) {
  Channel paused;
  Channel steady;
  ASSERT_EQ(paused.send(normals(1000, 1)), steady.send(normals(1000, 1)));
  EXPECT_EQ(paused.send(Floats(1000)), Floats(1000));
  const Floats next = steady.send(normals(1000, 2));
  EXPECT_EQ(paused.send(normals(1000, 2)), next);
  EXPECT_NE(Channel().send(normals(1000, 2)), next);
}

TEST(TwoBits, TheResidualOfMuchLargerValuesIsDropped) {
  Floats huge = normals(1000, 1);
  for (float& value : huge) value *= 1e20F;
  Channel channel;
  channel.send(huge);
  EXPECT_EQ(channel.send(normals(1000, 2)), Channel().send(normals(1000, 2)));
}

TEST(TwoBits, ASmallTensorKeepsItsScaleBesideALargeOne) {
  constexpr float kSmall = 1e-4F;
  constexpr std::ptrdiff_t kBorder = 100;
  const auto drift = Channel().drift(400, [](unsigned round) {
    Floats values = normals(kCodecBlock, round);
    std::transform(values.begin() + kBorder, values.end(), values.begin() + kBorder,
                   [](float value) { return (value + 0.5F) * kSmall; });
    return values;
  });
  // The small elements have moved by 200 * kSmall.
  EXPECT_LT(rootMeanSquare({drift.begin() + kBorder, drift.end()}), 4 * kSmall);
  EXPECT_LT(rootMeanSquare({drift.begin(), drift.begin() + kBorder}), 1);
}

TEST(TwoBits, APersistentOutlierArrivesAndLetsTheOthersThrough) {
  for (const float first : {0.0F, 1.0F}) {  // with three levels, and with four
    const auto drift = Channel().drift(400, [=](unsigned round) {
      Floats values = normals(kCodecBlock, round);
      for (float& value : values) value += 1;
      values[0] = first;
      values[5] = 100;
      return values;
    });
    EXPECT_LT(std::abs(drift[5]), 200) << "of 40,000";
    EXPECT_LT(rootMeanSquare({drift.begin() + 6, drift.end()}), 10) << "of 400";
  }
}

TEST(TwoBits, AResidualDoesNotOverflowAHalf) {
  constexpr std::uint64_t kNumel = 256;
  RoundShape shape = tolerant(kNumel, DType::float16);
  shape.codec = Codec::int2;
  Bytes values(kNumel * 2);
  for (std::uint64_t i = 0; i < kNumel; ++i) {
    storeFloating(shape.dtype, values.data(), i, 65504.0 - 32.0 * static_cast<double>(i));
  }
  const ErrorFeedback::Source source{nullptr, &shape, ChunkIndex{0}, values.data(), kNumel, Seq{1}};
  ErrorFeedback feedback;
  Bytes payload(payloadBytes(Codec::int2, 2, kNumel));
  for (int round = 0; round < 50; ++round) {
    feedback.encode(source, payload.data());
    feedback.onCounted(source);
    const Bytes arrived = decoded(Codec::int2, shape.dtype, payload, kNumel);
    ASSERT_FALSE(hasNonFinite(shape.dtype, arrived.data(), kNumel)) << round;
  }
}

constexpr std::array kWeights{1.0F, 4.0F, 0.5F};
constexpr float kTotalWeight = 5.5F;
// The root mean square of the residuals, which does not grow with the number of rounds.
constexpr double kDrift = 6;

// A direction with heavy tails, and noise with heavy tails. Rank 2 often has nothing to give.
class Updates {
 public:
  explicit Updates(std::uint64_t numel) : direction_(heavyTails(numel, 0)) {}

  Floats of(unsigned rank, unsigned round) const {
    if (rank == 2 && round % 4 == 1) return Floats(direction_.size());
    Floats out = heavyTails(direction_.size(), 1 + round * 3 + rank);
    for (std::size_t i = 0; i < out.size(); ++i) out[i] += direction_[i];
    return out;
  }

 private:
  Floats direction_;
};

void subtractShare(unsigned rank, const Floats& values, Doubles& drift) {
  for (std::size_t i = 0; i < drift.size(); ++i) {
    drift[i] -= values[i] * kWeights[rank] / kTotalWeight;
  }
}

double driftOfMeans(unsigned rounds, bool uplink, bool downlink) {
  constexpr std::uint64_t kNumel = 4096;
  const Updates updates(kNumel);
  std::vector<Channel> up(kWeights.size(), Channel(uplink));
  Channel down(downlink);
  Doubles drift(kNumel);
  for (unsigned round = 0; round < rounds; ++round) {
    Floats mean(kNumel);
    for (unsigned rank = 0; rank < kWeights.size(); ++rank) {
      const Floats values = updates.of(rank, round);
      subtractShare(rank, values, drift);
      const Floats arrived = up[rank].send(values);
      for (std::size_t i = 0; i < kNumel; ++i) {
        mean[i] += arrived[i] * kWeights[rank] / kTotalWeight;
      }
    }
    const Floats result = down.send(mean);
    for (std::size_t i = 0; i < kNumel; ++i) drift[i] += result[i];
  }
  return rootMeanSquare(drift);
}

TEST(TwoBits, TheMeansDriftWithoutEitherFeedback) {
  EXPECT_LT(driftOfMeans(1000, true, true), kDrift);
  EXPECT_GT(driftOfMeans(150, false, true), 10 * kDrift);
  EXPECT_GT(driftOfMeans(150, true, false), 10 * kDrift);
}

fault::GroupOptions optionsOf(std::uint32_t rank) {
  auto options = patient();
  options.codec = Codec::int2;
  options.weight = kWeights[rank];
  return options;
}

// The reducer of the first tensor changes in every round, so all three ranks hold a residual of its
// mean. The second tensor has three shards.
TEST(TwoBitsAllreduce, TheSumOfTheResultsFollowsTheSumOfTheMeans) {
  for (const std::uint64_t numel : {4096, 250'000}) {
    Cluster cluster(3, optionsOf);
    const Updates updates(numel);
    std::vector<Floats> tensors(3, Floats(numel));
    Doubles drift(numel);
    for (unsigned round = 0; round < (numel == 4096 ? 600U : 60U); ++round) {
      std::vector<Pending> pending;
      for (unsigned rank = 0; rank < 3; ++rank) {
        std::ranges::copy(updates.of(rank, round), tensors[rank].begin());
        subtractShare(rank, tensors[rank], drift);
        pending.push_back(allreduce(*cluster.groups[rank], tensors[rank], tolerant(numel)));
      }
      for (auto& one : pending) ASSERT_EQ(get(one).report.outcome, fault::Outcome::complete);
      ASSERT_TRUE(tensors[0] == tensors[1] && tensors[0] == tensors[2]);
      for (std::size_t i = 0; i < numel; ++i) drift[i] += tensors[0][i];
    }
    EXPECT_LT(rootMeanSquare(drift), 2 * kDrift) << numel;
  }
}

// Rank 2 dies after its results have reached rank 0 only, or nobody.
void expectSameBitsAfterADeath(DType dtype, bool reaches_one) {
  constexpr std::uint64_t kNumel = 300'000;
  std::atomic<bool> withheld{false};
  Cluster cluster(3, optionsOf);
  auto tensors = std::make_shared<std::vector<Bytes>>(3, Bytes(kNumel * elementSize(dtype)));
  cluster.kept.push_back(tensors);
  const auto start = [&](unsigned round) {
    std::vector<Pending> pending;
    for (unsigned rank = 0; rank < 3; ++rank) {
      std::byte* data = (*tensors)[rank].data();
      std::ranges::copy(randomFloating(dtype, kNumel, round * 3 + rank), data);
      pending.push_back(allreduce(*cluster.groups[rank], data, tolerant(kNumel, dtype)));
    }
    return pending;
  };
  for (auto& one : start(0)) EXPECT_FALSE(get(one).error);  // it leaves residuals
  cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    parse(message.header, header);
    if (message.from != 2 || header.type != MessageType::result) return 1;
    if (reaches_one && message.to == 0) return 1;
    withheld = true;
    return 0;
  });
  auto pending = start(1);
  EXPECT_TRUE(eventually([&] { return withheld.load(); }));
  if (reaches_one) pending[0].wait_for(kPatience);
  cluster.network.kill(2);
  EXPECT_FALSE(get(pending[0]).error);
  const Completion done = get(pending[1]);
  ASSERT_FALSE(done.error) << done.error.text;
  const auto& last = done.report.chunks.back();  // of rank 2's shard
  EXPECT_EQ(last.contributors.count(), reaches_one ? 3U : 2U);
  EXPECT_NE(last.source, fault::Source::reduced);
  EXPECT_TRUE((*tensors)[0] == (*tensors)[1]) << name(dtype);
}

TEST(TwoBitsAllreduce, AllHaveTheSameBitsAfterAReducerDies) {
  for (const auto dtype : {DType::float32, DType::bfloat16, DType::float16}) {
    expectSameBitsAfterADeath(dtype, true);   // the result is forwarded
    expectSameBitsAfterADeath(dtype, false);  // another rank takes over
  }
}

}  // namespace
}  // namespace papilio::engine::testing
