// Large payloads reach the user's memory one checksum block at a time, each after it was verified.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>

#include "core/wire.hpp"
#include "engine/cluster.hpp"

namespace papilio::engine::testing {
namespace {

TEST(ChecksumBlocks, DamageInsideABlockFailsTheCallAndStaysOutOfItsOutput) {
  using Block = std::vector<std::byte>;
  constexpr std::size_t kSize = 200'001;
  constexpr std::byte kOld{1}, kSent{2};
  for (const std::size_t hit : {std::size_t{0}, kSize / 2, kSize - 1}) {
    std::vector<Block> data{Block(kSize, kOld), Block(kSize, kSent)};
    std::atomic<int> damaged{0};
    Cluster cluster(2);
    cluster.network.onData([&](FakeNetwork::Message message) {
      DataHeader header;
      if (parse(message.header, header) == ParseError::none && header.flags == kHasIntermediates) {
        message.payload.at(hit) ^= std::byte{0x80};
        ++damaged;
      }
      return 1;
    });
    auto receiving = strict(*cluster.groups[0], broadcastRequest(2, 0, 1, data[0]));
    auto sending = strict(*cluster.groups[1], broadcastRequest(2, 1, 1, data[1]));
    const auto error = get(receiving).error;
    get(sending);
    EXPECT_EQ(damaged, 1);
    EXPECT_EQ(error.reason, Reason::corrupt);
    EXPECT_EQ(error.ranks, only(Rank{1}));
    const auto right = std::ranges::count(std::span(data[0]).first(hit), kSent);
    EXPECT_EQ(right + std::ranges::count(data[0], kOld), std::ssize(data[0])) << hit;
  }
}

}  // namespace
}  // namespace papilio::engine::testing
