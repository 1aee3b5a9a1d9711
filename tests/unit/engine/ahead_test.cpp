// How far a rank sends ahead of the results that it has: as far as it has nothing else to do.
#include <gtest/gtest.h>

#include <array>
#include <atomic>
#include <thread>

#include "core/layout.hpp"
#include "core/wire.hpp"
#include "engine/cluster.hpp"

namespace papilio::engine::testing {
namespace {

// Node 0 begins alone, so that no result comes.
class Ahead : public ::testing::TestWithParam<bool> {  // whether its caller drives the engine
 protected:
  static constexpr std::uint64_t kNumel = 3U << 20;  // 16 chunks for each of three reducers

  void begin() {
    cluster.network.onData([this](FakeNetwork::Message message) {
      DataHeader header;
      const bool good = parse(message.header, header) == ParseError::none;
      if (good && message.from == 0 && header.type == MessageType::contribution) ++sent[message.to];
      return 1;
    });
    first = allreduce(*cluster.groups[0], tensors[0], tolerant(kNumel));
    if (!GetParam()) return;
    driver = std::jthread([this](const std::stop_token& stop) {
      cluster.groups[0]->drive([&] { return stop.stop_requested(); }, kPatience);
    });
  }
  bool reaches(std::uint32_t chunks) {
    return eventually([&] { return sent[1] == chunks && sent[2] == chunks; });
  }
  void end() {
    driver.request_stop();
    std::array others{allreduce(*cluster.groups[1], tensors[1], tolerant(kNumel)),
                      allreduce(*cluster.groups[2], tensors[2], tolerant(kNumel))};
    EXPECT_FALSE(get(first).error);
    for (Pending& other : others) EXPECT_FALSE(get(other).error);
    for (const auto& tensor : tensors) EXPECT_TRUE(tensor == std::vector<float>(kNumel, 3.0F));
  }

  std::array<std::vector<float>, 3> tensors{std::vector<float>(kNumel, 1.0F),
                                            std::vector<float>(kNumel, 2.0F),
                                            std::vector<float>(kNumel, 6.0F)};
  std::array<std::atomic<std::uint32_t>, 3> sent{};  // by reducer
  Cluster cluster{3};
  Pending first;
  std::jthread driver;
};

TEST_P(Ahead, OneChunkWhileThereIsWorkAndAllCreditsThen) {
  cluster.network.keepBusy(0);
  begin();
  EXPECT_TRUE(reaches(1));
  for (int step = 0; step < 20; ++step) cluster.stat(0, "bytes.sent");
  EXPECT_EQ(sent[1] + sent[2], 2U);
  cluster.network.keepBusy(0, false);
  EXPECT_TRUE(reaches(kCredits));
  end();
}

TEST_P(Ahead, TwoChunksToTheOnlyReducerThatIsLeft) {
  cluster.network.kill(2);
  std::array<std::vector<float>, 2> few{std::vector<float>(8), std::vector<float>(8)};
  std::array noticed{allreduce(*cluster.groups[0], few[0], tolerant(8)),
                     allreduce(*cluster.groups[1], few[1], tolerant(8))};
  for (Pending& each : noticed) ASSERT_FALSE(get(each).error);
  cluster.network.keepBusy(0);
  begin();
  EXPECT_TRUE(eventually([&] { return sent[1] == 2; }));
  for (int step = 0; step < 20; ++step) cluster.stat(0, "bytes.sent");
  EXPECT_EQ(sent[1], 2U);
  driver.request_stop();
  Pending other = allreduce(*cluster.groups[1], tensors[1], tolerant(kNumel));
  EXPECT_FALSE(get(first).error);
  EXPECT_FALSE(get(other).error);
  for (const int r : {0, 1}) EXPECT_TRUE(tensors[r] == std::vector<float>(kNumel, 1.5F));
}

TEST_P(Ahead, ARankThatIsNeverIdleGetsThrough) {
  cluster.network.keepBusy(0);
  begin();
  end();
}

INSTANTIATE_TEST_SUITE_P(Threads, Ahead, ::testing::Bool());

}  // namespace
}  // namespace papilio::engine::testing
