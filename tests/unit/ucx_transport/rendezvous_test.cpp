// The rendezvous route between two ranks of this process, over UCX's TCP on loopback.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <poll.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <functional>
#include <numeric>

#include "core/hash.hpp"
#include "timing.hpp"
#include "ucx_transport/library.hpp"
#include "ucx_transport/rendezvous_route.hpp"

namespace papilio::ucx::testing {
namespace {

using slices::Channel;
using Memory = std::span<std::byte>;

constexpr std::size_t kSlabBytes = 16 << 20;  // far more than the sockets hold

std::unique_ptr<slices::AddressedRoute> openRoute(Rank me) {
  return makeRendezvousRoute({me, slices::Place::pinned, "", engine::Route{"lo", "127.0.0.1"}});
}

// A slab stays registered as long as the process lives, and so is never freed.
slices::Lease newSlab() {
  static auto* all = new std::vector<std::unique_ptr<std::byte[]>>;
  std::byte* data = all->emplace_back(new std::byte[kSlabBytes]()).get();
  return std::make_shared<slices::Block>(slices::Block{data, kSlabBytes, slices::Place::pinned});
}

// No byte of the pattern is zero.
void fillWithPattern(Memory memory, std::uint64_t seed) {
  for (std::size_t offset = 0; offset < memory.size(); offset += sizeof(std::uint64_t)) {
    const std::uint64_t word = mix64((seed << 32) + offset) | 0x0101010101010101;
    std::memcpy(&memory[offset], &word, std::min(sizeof word, memory.size() - offset));
  }
}

bool hasSameBytes(Memory first, Memory second) {
  return std::memcmp(first.data(), second.data(), first.size()) == 0;
}

struct Side {
  explicit Side(Rank me) : rank(me), route(openRoute(me)) {}

  Memory memory() const { return {slab->data, slab->bytes}; }

  // Does not poll a route that has failed.
  void poll() {
    try {
      if (error.empty()) route->poll(ended);
    } catch (const std::runtime_error& failure) {
      error = failure.what();
    }
  }

  const Rank rank;
  const slices::Lease slab = newSlab();
  std::unique_ptr<slices::AddressedRoute> route;
  std::vector<std::uint32_t> ended;
  std::string error;
};

bool pollUntil(std::initializer_list<Side*> sides, const std::function<bool()>& done) {
  const auto deadline = std::chrono::steady_clock::now() + papilio::testing::allowedTime(5s);
  while (!done()) {
    if (std::chrono::steady_clock::now() > deadline) return false;
    for (Side* side : sides) side->poll();
  }
  return true;
}

struct Rendezvous : ::testing::Test {
  Rendezvous() {
    sender.route->connect(receiver.rank, receiver.route->address());
    receiver.route->connect(sender.rank, sender.route->address());
  }

  // Posts both ends of a piece at the start of the slabs.
  void post(std::size_t bytes, std::uint64_t seed = 1) {
    sender.ended.clear();
    receiver.ended.clear();
    fillWithPattern(sender.memory().first(bytes), seed);
    receiver.route->receive(receiver.slab,
                            {sender.rank, Channel::results, receiver.memory().first(bytes), 0});
    sender.route->send(sender.slab,
                       {receiver.rank, Channel::results, sender.memory().first(bytes), 0});
  }

  void transfer(std::size_t bytes) {
    post(bytes);
    ASSERT_TRUE(pollUntil({&sender, &receiver},
                          [&] { return !sender.ended.empty() && !receiver.ended.empty(); }));
  }

  void beginLongTransfer() {
    post(kSlabBytes);
    const Memory target = receiver.memory();
    ASSERT_TRUE(pollUntil({&sender, &receiver}, [&] { return target[4096] != std::byte{0}; }));
    ASSERT_EQ(target.back(), std::byte{0});
  }

  // The receiver gives up and the sender resumes. A new route drives the quarantined ones, so the
  // sender ends in either case.
  void expectQuarantineOrSilence() {
    receiver.route.reset();
    std::vector<std::byte> released;
    const auto hasEnded = [&] {
      if (receiver.slab.use_count() > 1) openRoute(Rank{2});
      if (receiver.slab.use_count() == 1 && released.empty()) {
        released.assign(receiver.memory().begin(), receiver.memory().end());
      }
      return !released.empty() && (!sender.ended.empty() || !sender.error.empty());
    };
    ASSERT_TRUE(pollUntil({&sender}, hasEnded));
    sender.route.reset();
    openRoute(Rank{2});
    EXPECT_TRUE(hasSameBytes(released, receiver.memory()));
    EXPECT_EQ(sender.slab.use_count(), 1);
  }

  Side sender{Rank{0}};
  Side receiver{Rank{1}};
};

// Both ranks send from the first half of their slabs into the second half of the other's.
TEST_F(Rendezvous, PiecesMatchInTheirOrderWithinEachChannel) {
  constexpr std::uint32_t kPieces = 60;
  constexpr std::size_t kHalf = kSlabBytes / 2;
  std::vector<slices::Transfer> receives[2];
  std::size_t used = 0;
  for (Side* side : {&sender, &receiver}) {
    Side& other = side == &sender ? receiver : sender;
    used = 0;
    for (std::uint32_t piece = 0; piece < kPieces; ++piece) {
      const std::size_t bytes = 128 * (piece % 20 == 7 ? 12'001 : mix64(piece) % 300 + 1);
      const Channel channel = mix64(piece + 100) % 2 ? Channel::results : Channel::contributions;
      const Memory source = side->memory().subspan(used, bytes);
      fillWithPattern(source, side->rank.value * kPieces + piece);
      side->route->send(side->slab, {other.rank, channel, source, piece});
      receives[other.rank.value].push_back(
          {side->rank, channel, other.memory().subspan(kHalf + used, bytes), kPieces + piece});
      used += bytes;
    }
  }
  // All results must arrive although there is no room for any contribution yet.
  std::size_t expected = 0;
  for (const Channel channel : {Channel::results, Channel::contributions}) {
    for (Side* side : {&sender, &receiver}) {
      for (const slices::Transfer& transfer : receives[side->rank.value]) {
        if (transfer.channel == channel) side->route->receive(side->slab, transfer);
      }
    }
    expected += 2 * std::ranges::count(receives[0], channel, &slices::Transfer::channel);
    ASSERT_TRUE(pollUntil({&sender, &receiver}, [&] {
      return sender.ended.size() >= expected && receiver.ended.size() >= expected;
    }));
  }
  std::vector<std::uint32_t> tokens(2 * kPieces);
  std::iota(tokens.begin(), tokens.end(), 0);
  for (Side* side : {&sender, &receiver}) {
    const Side& other = side == &sender ? receiver : sender;
    EXPECT_TRUE(hasSameBytes(side->memory().first(used), other.memory().subspan(kHalf)));
    std::ranges::sort(side->ended);
    EXPECT_EQ(side->ended, tokens);
    EXPECT_GT(side->route->progress(), 0U);
    EXPECT_EQ(side->slab.use_count(), 1);
  }
}

// A rank stops polling when its attempt has ended, while its peer may be far behind.
TEST_F(Rendezvous, ASendThatHasEndedNeedsNoMorePolling) {
  for (std::uint64_t turn = 0; turn < 40; ++turn) {
    const std::size_t bytes = 128 * (mix64(turn) % 32'768 + 1);
    post(bytes, turn);
    int polls = 0;
    ASSERT_TRUE(pollUntil({&sender}, [&] {
      if (sender.ended.empty() && ++polls % 50 == 0) receiver.poll();
      return !sender.ended.empty();
    }));
    ASSERT_TRUE(pollUntil({&receiver}, [&] { return !receiver.ended.empty(); })) << bytes;
    ASSERT_TRUE(hasSameBytes(sender.memory().first(bytes), receiver.memory()));
  }
}

TEST_F(Rendezvous, TheDescriptorsWakeRanksThatSleep) {
  const auto limit = static_cast<int>(papilio::testing::allowedTime(5s).count());
  for (const std::size_t bytes : {std::size_t{128}, std::size_t{4} << 20}) {
    post(bytes);
    for (sender.poll(), receiver.poll(); sender.ended.empty() || receiver.ended.empty();
         sender.poll(), receiver.poll()) {
      pollfd events[] = {{sender.route->arm(), POLLIN, 0}, {receiver.route->arm(), POLLIN, 0}};
      if (events[0].fd < 0 || events[1].fd < 0) continue;
      ASSERT_GT(::poll(events, 2, limit), 0);
      ASSERT_EQ(sender.error + receiver.error, "");
    }
    EXPECT_TRUE(hasSameBytes(sender.memory().first(bytes), receiver.memory()));
  }
}

TEST_F(Rendezvous, ASenderThatLeavesInMidTransferFailsItsReceiver) {
  ASSERT_NO_FATAL_FAILURE(beginLongTransfer());
  sender.route.reset();
  ASSERT_TRUE(pollUntil({&receiver}, [&] { return !receiver.error.empty(); }));
  EXPECT_THAT(receiver.error, ::testing::HasSubstr("a transfer with rank 0"));
  EXPECT_THAT(receiver.ended, ::testing::IsEmpty());
}

TEST_F(Rendezvous, ASenderThatResumesInMidTransferChangesNoReleasedSlab) {
  ASSERT_NO_FATAL_FAILURE(beginLongTransfer());
  expectQuarantineOrSilence();
}

// A card completes a read in its own time, whereas UCX's TCP ends every request of a closed
// endpoint at once. This test therefore holds the completions back.
TEST_F(Rendezvous, ASlabStaysInQuarantineUntilItsTransferHasEnded) {
  ASSERT_NO_FATAL_FAILURE(beginLongTransfer());
  const auto real =
      std::exchange(library.ucp_request_check_status, [](void*) { return UCS_INPROGRESS; });
  receiver.route.reset();
  openRoute(Rank{2});
  library.ucp_request_check_status = real;
  EXPECT_GT(receiver.slab.use_count(), 1);
  EXPECT_TRUE(pollUntil({&sender}, [&] {
    openRoute(Rank{2});
    return receiver.slab.use_count() == 1;
  }));
}

TEST_F(Rendezvous, ASenderThatResumesAfterTheHandshakeChangesNoReleasedSlab) {
  ASSERT_NO_FATAL_FAILURE(transfer(128));
  post(kSlabBytes);
  const std::uint64_t before = receiver.route->progress();
  ASSERT_TRUE(pollUntil({&receiver}, [&] { return receiver.route->progress() != before; }));
  expectQuarantineOrSilence();
}

TEST_F(Rendezvous, ASenderThatResumesBeforeItHasConnectedChangesNoReleasedSlab) {
  post(kSlabBytes);
  receiver.poll();
  expectQuarantineOrSilence();
}

}  // namespace
}  // namespace papilio::ucx::testing
