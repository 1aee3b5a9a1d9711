// A data connection that stands still while the peer answers: what it holds goes another way.
#include <gtest/gtest.h>

#include <numeric>

#include "engine/cluster.hpp"
#include "engine/peers/transport_log.hpp"

namespace papilio::engine::testing {
namespace {

constexpr Duration kLong = TransportLog::kStall;

EncodedHeader numbered(std::uint64_t seq) {
  DataHeader header;
  header.type = MessageType::block;
  header.seq = Seq{seq + 1};  // 0 is none
  header.schema = SchemaHash{1};
  EncodedHeader out;
  encode(header, out);
  return out;
}

using Numbers = std::vector<std::uint64_t>;

// It goes another way.
Numbers lacking(TransportLog& log, Time now, const TransportNote& note) {
  Numbers out;
  for (const auto& bytes : log.lacking(now, note)) {
    DataHeader header;
    EXPECT_EQ(parse(bytes.view(), header), ParseError::none);
    out.push_back(header.seq.value - 1);
  }
  if (!out.empty()) log.onDetoured(note);
  return out;
}

TEST(TransportLog, WhatStaysAwayIsNamedOnce) {
  TransportLog log;
  const Time start{1s};
  for (std::uint64_t k = 0; k < 5; ++k) log.onSent(start, numbered(k));
  EXPECT_EQ(lacking(log, start + kLong, {5, kLong}), Numbers{}) << "all is there";
  EXPECT_EQ(lacking(log, start + kLong, {3, kLong / 2}), Numbers{}) << "something comes";
  EXPECT_EQ(lacking(log, start + kLong / 2, {3, 10s}), Numbers{}) << "it was sent just now";
  EXPECT_EQ(lacking(log, start + kLong, {3, kLong}), (Numbers{3, 4}));
  EXPECT_EQ(lacking(log, start + 2 * kLong, {3, 2 * kLong}), Numbers{});
}

TEST(TransportLog, AnotherDetourNeedsASignThatOneHelps) {
  TransportLog log;
  const Time start{1s};
  log.onSent(start, numbered(0));
  EXPECT_EQ(lacking(log, start + kLong, {0, kLong}), Numbers{0});
  log.onSent(start + kLong, numbered(0));  // the other way
  EXPECT_EQ(lacking(log, start + 9 * kLong, {0, 9 * kLong}), Numbers{}) << "nothing comes at all";
  log.onSent(start + 9 * kLong, numbered(1));
  EXPECT_EQ(lacking(log, start + 10 * kLong, {1, kLong}), Numbers{1});
}

TEST(TransportLog, WhatComesAfterAllIsCounted) {
  TransportLog log;
  const Time start{1s};
  for (std::uint64_t k = 0; k < 3; ++k) log.onSent(start, numbered(k));
  EXPECT_EQ(lacking(log, start + kLong, {1, kLong}), (Numbers{1, 2}));
  for (std::uint64_t k = 1; k < 3; ++k) log.onSent(start + kLong, numbered(k));
  EXPECT_EQ(lacking(log, start + 2 * kLong, {5, kLong}), Numbers{}) << "by both ways";
  log.onSent(start + 2 * kLong, numbered(7));
  EXPECT_EQ(lacking(log, start + 3 * kLong, {5, kLong}), Numbers{7});
}

TEST(TransportLog, OnlyTheLastAreKnownAndNothingIsBelieved) {
  TransportLog log;
  const Time start{1s};
  EXPECT_EQ(lacking(log, start, {9, 10s}), Numbers{}) << "more than there were";
  for (std::uint64_t k = 0; k < 100; ++k) log.onSent(start, numbered(k));
  Numbers last(TransportLog::kMost);
  std::iota(last.begin(), last.end(), 100 - TransportLog::kMost);
  EXPECT_EQ(lacking(log, start + kLong, {0, kLong}), last);
}

// The peer stands on its own: nobody could fetch anything from a third rank.
TEST(SlowDetour, AStalledConnectionCostsNobodyItsPlace) {
  Cluster cluster(2, hasty(2s));
  cluster.network.offerDetours();
  constexpr std::uint64_t kNumel = 1'000'000;
  std::vector<std::vector<float>> data(2);
  for (int round = 0; round < 3; ++round) {
    for (std::size_t r = 0; r < 2; ++r) data[r].assign(kNumel, static_cast<float>(1 + 2 * r));
    if (round == 1) cluster.network.stall(0, 1);
    std::vector<Pending> pending;
    for (std::size_t r = 0; r < 2; ++r) {
      pending.push_back(allreduce(*cluster.groups[r], data[r], tolerant(kNumel)));
    }
    for (std::size_t r = 0; r < 2; ++r) {
      const auto done = get(pending[r]);
      EXPECT_EQ(done.report.outcome, fault::Outcome::complete) << "round " << round;
      EXPECT_TRUE(done.report.blamed.empty());
      EXPECT_EQ(data[r], std::vector<float>(kNumel, 2.0F));
    }
  }
  EXPECT_EQ(cluster.stat(0, "lane_detours"), 1);
  EXPECT_EQ(cluster.stat(1, "lane_detours"), 0);
  cluster.network.stall(0, 1, false);  // what comes late changes nothing
  ASSERT_TRUE(eventually([&] { return cluster.network.inFlight() == 0; }));
}

// Its link may be a slow one that others use too. Repeats would make it slower.
TEST(SlowDetour, ThereIsNoneAsLongAsOtherDataMoves) {
  Cluster cluster(3, hasty(1s));
  cluster.network.offerDetours();
  const auto others = cluster.addGroup(7, {0, 2});
  cluster.network.stall(0, 1);
  std::vector<std::vector<float>> data(3, std::vector<float>(100'000, 1.0F));
  std::vector<Pending> pending;
  for (std::size_t r = 0; r < 3; ++r) {
    pending.push_back(allreduce(*cluster.groups[r], data[r], tolerant(100'000)));
  }
  std::vector<std::vector<float>> more(2, std::vector<float>(1000, 1.0F));
  while (pending[1].wait_for(0s) != std::future_status::ready) {
    Pending one = allreduce(*others[0], more[0], tolerant(1000));
    Pending two = allreduce(*others[1], more[1], tolerant(1000));
    get(one);
    get(two);
  }
  EXPECT_NE(get(pending[1]).report.outcome, fault::Outcome::complete) << "nothing was missing";
  EXPECT_EQ(cluster.stat(0, "lane_detours"), 0);
  get(pending[0]);
  get(pending[2]);
  cluster.network.stall(0, 1, false);
}

}  // namespace
}  // namespace papilio::engine::testing
