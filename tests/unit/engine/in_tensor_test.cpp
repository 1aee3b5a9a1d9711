// The tensor serves the protocol too: a broadcast goes into it before it is whole, a sum before it
// is known to be right, and results that others may ask for are kept in it. With checksums of
// payloads and without.
#include <gtest/gtest.h>

#include <limits>
#include <numeric>
#include <set>

#include "core/layout.hpp"
#include "core/wire.hpp"
#include "engine/cluster.hpp"
#include "process_group/collectives/agreed_requests.hpp"

namespace papilio::engine::testing {
namespace {

class InTensor : public ::testing::TestWithParam<bool> {
 protected:
  static constexpr std::size_t kChunk = 63 * 1024;  // elements
  static constexpr std::uint32_t kLost = 2;         // the node

  static fault::GroupOptions options() {
    fault::GroupOptions out = patient();
    out.payload_checksum = GetParam();
    return out;
  }

  static std::vector<float> times(std::size_t numel, std::uint32_t factor) {
    std::vector<float> out(numel);
    for (std::size_t i = 0; i < numel; ++i) out[i] = static_cast<float>((i % 1009 + 1) * factor);
    return out;
  }

  void awaitChunks(std::size_t node, std::size_t chunks) {
    const auto bytes = static_cast<double>(chunks * kChunk * sizeof(float));
    ASSERT_TRUE(eventually([&] { return cluster_.stat(node, "bytes.received") == bytes; }));
  }

  // Of the root's chunks three arrive, the last of them damaged where that can be seen.
  void beginBroadcast(std::size_t numel) {
    cluster_.network.onData([this](FakeNetwork::Message message) {
      DataHeader header;
      if (message.from != kLost || parse(message.header, header) != ParseError::none) return 1;
      if (header.chunk.value != 2) return header.chunk.value < 2 ? 1 : 0;
      if (GetParam()) message.payload.back() ^= std::byte{1};
      return served_.insert(message.to).second ? 1 : 0;
    });
    for (std::uint32_t rank = 0; rank < 3; ++rank) data_[rank] = times(numel, rank + 1);
    submitBroadcast(cluster_, kLost);
    for (const std::size_t node : {0, 1}) {
      awaitChunks(node, 3);
      EXPECT_EQ(cluster_.groupStat(node, "rejected.corrupt"), GetParam() ? 1.0 : 0.0);
    }
  }

  void submitBroadcast(Cluster& cluster, std::uint32_t root) {
    const auto size = static_cast<std::uint32_t>(cluster.groups.size());
    RoundShape shape = tolerant(data_[root].size(), DType::float32, ReduceOp::sum);
    shape.kind = OpKind::broadcast;
    shape.root = root;
    for (std::uint32_t rank = 0; rank < size; ++rank) {
      const auto bytes = std::as_writable_bytes(std::span(data_[rank]));
      const auto promise = std::make_shared<std::promise<Completion>>();
      pending_.push_back(promise->get_future());
      seq_ = cluster.groups[rank]->submit(
          pg::agreedBroadcast({rank, size}, shape, {bytes.data(), bytes.size()}), std::nullopt,
          [promise](const Completion& completion) { promise->set_value(completion); });
    }
  }

  std::vector<std::vector<float>> data_{3};  // these outlive the engines
  std::set<std::size_t> served_;
  Cluster cluster_{3, options()};
  std::vector<Pending> pending_;
  Seq seq_;
};

TEST_P(InTensor, ASubstituteForTheRootGivesWhatItHadBefore) {
  constexpr std::size_t kNumel = 9 * kChunk + 5;
  beginBroadcast(kNumel);
  cluster_.network.kill(kLost);
  for (const std::size_t node : {0, 1}) {
    EXPECT_FALSE(get(pending_[node]).error);
    EXPECT_TRUE(data_[node] == times(kNumel, 1)) << node;
  }
}

// Two chunks, all that the transport takes, lie there at once. The credit of the first one is used
// again while the second is copied.
TEST_P(InTensor, TheNextChunkIsAskedForBeforeThoseThatHaveComeAreTaken) {
  constexpr std::size_t kNumel = 9 * kChunk;
  const auto given = times(kNumel, 7);
  data_[0] = given;
  data_[1].resize(kNumel);
  std::atomic<int> there{-1};
  Cluster two(2, options());
  two.network.onData([&](FakeNetwork::Message message) {  // on the thread of its sender
    DataHeader header;
    const bool word = message.from == 1 && parse(message.header, header) == ParseError::none;
    if (word && header.chunk.value == kCredits) {
      there = static_cast<int>((kNumel - std::ranges::count(data_[1], 0.0F)) / kChunk);
    }
    return 1;
  });
  two.network.stall(0, 1);
  submitBroadcast(two, 0);
  ASSERT_TRUE(eventually([&] { return two.stat(0, "bytes.sent") >= 2 * kChunk * sizeof(float); }));
  two.network.stall(0, 1, false);
  for (Pending& each : pending_) EXPECT_FALSE(get(each).error);
  EXPECT_EQ(there, 1);
  EXPECT_TRUE(data_[1] == given);
}

TEST_P(InTensor, ABroadcastThatFailsIsTakenBack) {
  constexpr std::size_t kNumel = 9 * kChunk + 5;
  beginBroadcast(kNumel);
  cluster_.groups[0]->cancel(seq_, fault::ErrorKind::deadline_exceeded, "it took too long");
  EXPECT_EQ(get(pending_[0]).error.kind, fault::ErrorKind::deadline_exceeded);
  cluster_.engines[1]->shutdown();
  EXPECT_EQ(get(pending_[1]).error.kind, fault::ErrorKind::aborted);
  for (const std::uint32_t node : {0, 1}) EXPECT_TRUE(data_[node] == times(kNumel, node + 1));
}

// Node 1 gets no result of node 2, so that makes as many as there are credits, and only node 0 has
// them.
TEST_P(InTensor, AResultIsPassedOnFromThere) {
  constexpr std::size_t kShard = 8 * kChunk;
  cluster_.network.holdNothing();
  cluster_.network.onData([](FakeNetwork::Message message) {
    DataHeader header;
    if (parse(message.header, header) != ParseError::none) return 1;
    return header.type == MessageType::result && message.from == kLost && message.to == 1 ? 0 : 1;
  });
  for (std::uint32_t rank = 0; rank < 3; ++rank) {
    data_[rank] = times(3 * kShard, 2 * (rank + 1));
    pending_.push_back(allreduce(*cluster_.groups[rank], data_[rank], tolerant(3 * kShard)));
  }
  awaitChunks(0, 2 * 8 + 8 + 4);
  awaitChunks(1, 2 * 8 + 8);
  cluster_.network.kill(kLost);
  auto expected = times(3 * kShard, 3);
  std::copy_n(times(3 * kShard, 4).begin(), 2 * kShard + 4 * kChunk, expected.begin());
  for (const std::size_t node : {0, 1}) {
    EXPECT_FALSE(get(pending_[node]).error);
    EXPECT_TRUE(data_[node] == expected) << node;
  }
}

// In each shard the reducer's own part is the odd one, or that of another: it is summed twice.
TEST_P(InTensor, ASumIsMadeAgainWithoutWhoIsNotFinite) {
  constexpr std::size_t kNumel = 6 * kChunk;
  for (std::uint32_t rank = 0; rank < 3; ++rank) data_[rank] = times(kNumel, 2 * (rank + 1));
  for (std::size_t i = 77; i < kNumel; i += 1000) {  // in every chunk
    data_[2][i] = std::numeric_limits<float>::infinity();
  }
  for (std::uint32_t rank = 0; rank < 3; ++rank) {
    pending_.push_back(allreduce(*cluster_.groups[rank], data_[rank], tolerant(kNumel)));
  }
  for (std::size_t node = 0; node < 3; ++node) {
    EXPECT_FALSE(get(pending_[node]).error);
    EXPECT_TRUE(data_[node] == times(kNumel, 3)) << node;
    EXPECT_GT(cluster_.groupStat(node, "nonfinite_dropped"), 0.0);
  }
}

INSTANTIATE_TEST_SUITE_P(Checksums, InTensor, ::testing::Bool());

// Node 1 sends each contribution once, damaged, and no result. The sums have been in the tensor of
// node 0 when its call is ended.
TEST(SumInTensor, OfWhatCameDamagedLeavesNoTrace) {
  constexpr std::size_t kNumel = 4 * 64 * 1024;
  std::vector<float> given(kNumel);
  std::iota(given.begin(), given.end(), 1.0F);
  std::vector<std::vector<float>> data{given, std::vector<float>(kNumel, 5.0F)};
  std::set<std::uint32_t> seen;
  Cluster cluster(2);
  cluster.network.onData([&](FakeNetwork::Message message) {
    DataHeader header;
    if (message.from != 1 || parse(message.header, header) != ParseError::none) return 1;
    if (header.type != MessageType::contribution || !seen.insert(header.chunk.value).second) {
      return 0;
    }
    message.payload[9] ^= std::byte{1};
    return 1;
  });
  auto pending = allreduce(*cluster.groups[0], data[0], tolerant(kNumel));
  auto other = allreduce(*cluster.groups[1], data[1], tolerant(kNumel));
  EXPECT_TRUE(eventually([&] { return cluster.groupStat(0, "rejected.corrupt") > 0; }));
  for (const auto& group : cluster.groups) group->abort("enough");
  EXPECT_EQ(get(pending).error.kind, fault::ErrorKind::aborted);
  get(other);
  EXPECT_TRUE(data[0] == given);
}

}  // namespace
}  // namespace papilio::engine::testing
