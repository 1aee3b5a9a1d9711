// Payloads that stay in the memory of devices: here a device whose memory is the host's.
#include <gtest/gtest.h>
#include <signal.h>

#include <algorithm>
#include <cstring>

#include "ucx_transport/lanes.hpp"

namespace papilio::ucx::testing {
namespace {

constexpr std::size_t kChunk = 256 * 1024;

// Blocks of one size. What is given back is poisoned.
class Memory final : public engine::DeviceArena {
 public:
  explicit Memory(std::size_t blocks) : bytes_(blocks * kChunk, std::byte{0xee}) {
    for (std::size_t i = blocks; i-- > 0;) free_.push_back(bytes_.data() + i * kChunk);
  }
  std::byte* take(std::uint32_t) override {
    if (free_.empty()) return nullptr;
    std::byte* out = free_.back();
    free_.pop_back();
    return out;
  }
  void giveBack(std::byte* data, std::uint32_t bytes) override {
    std::memset(data, 0xee, bytes);
    free_.push_back(data);
  }
  device::Kind kind() const override { return device::Kind::host; }
  std::span<std::byte> pieceOf(const std::byte*) const override {
    return {const_cast<std::byte*>(bytes_.data()), bytes_.size()};
  }
  std::size_t room() const { return free_.size(); }

 private:
  Bytes bytes_;
  std::vector<std::byte*> free_;
};

struct Pair {
  Memory from{8}, to{8};  // they outlive the lanes
  Lane a{1}, b{2};
  Pair() {
    a.connect(0, b);
    b.connect(0, a);
    b.seen.arena = &to;
  }
  bool send(const Bytes& payload, SendToken token) {
    std::byte* block = from.take(static_cast<std::uint32_t>(payload.size()));
    std::copy(payload.begin(), payload.end(), block);
    static const Bytes header(64, std::byte{7});
    return a.transport->sendFromDevice(PeerId{0}, header, {block, payload.size()}, from, token);
  }
};

TEST(DevicePayloads, ArriveInTheMemoryOfTheReceiver) {
  Pair pair;
  const std::vector<std::size_t> sizes{1, 64, 5000, 65'536, kChunk - 1, kChunk};
  for (std::size_t i = 0; i < sizes.size(); ++i) {
    ASSERT_TRUE(pair.send(pattern(sizes[i], static_cast<unsigned>(i)), i));
  }
  ASSERT_TRUE(pump({&pair.a, &pair.b}, [&] {
    return pair.b.seen.messages.size() == sizes.size() && pair.a.seen.finished == sizes.size();
  }));
  for (const auto& message : pair.b.seen.messages) {
    const auto at = std::find(sizes.begin(), sizes.end(), message.payload.size()) - sizes.begin();
    EXPECT_EQ(message.payload, pattern(message.payload.size(), static_cast<unsigned>(at)));
    EXPECT_EQ(message.header, Bytes(64, std::byte{7}));
  }
  for (const auto& [token, ok] : pair.a.seen.delivered) EXPECT_TRUE(ok) << token;
  const auto piece = pair.to.pieceOf(nullptr);
  for (const auto& payload : pair.b.seen.on_device) {
    EXPECT_TRUE(payload->data() >= piece.data() && payload->data() < piece.data() + piece.size());
  }
  EXPECT_EQ(pair.to.room(), 8 - sizes.size());
  pair.b.seen.on_device.clear();
  EXPECT_EQ(pair.to.room(), 8u);
}

TEST(DevicePayloads, WhatIsNotWantedIsRefusedAndItsSenderTold) {
  Pair pair;
  pair.b.seen.arena = nullptr;
  ASSERT_TRUE(pair.send(pattern(kChunk, 1), 1));
  Memory none(0);
  ASSERT_TRUE(pump({&pair.a, &pair.b}, [&] { return pair.a.seen.finished == 1; }));
  pair.b.seen.arena = &none;  // no room
  ASSERT_TRUE(pair.send(pattern(kChunk, 1), 2));
  ASSERT_TRUE(pump({&pair.a, &pair.b}, [&] { return pair.a.seen.finished == 2; }));
  EXPECT_FALSE(pair.a.seen.delivered[1]);
  EXPECT_FALSE(pair.a.seen.delivered[2]);
  EXPECT_EQ(pair.b.seen.received, 0u);
  pair.b.seen.arena = &pair.to;
  ASSERT_TRUE(pair.send(pattern(kChunk, 1), 3));
  ASSERT_TRUE(pump({&pair.a, &pair.b}, [&] { return pair.b.seen.received == 1; }));
}

}  // namespace
}  // namespace papilio::ucx::testing
