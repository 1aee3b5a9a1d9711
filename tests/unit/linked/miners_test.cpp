// Two miners have no link until a call needs one.
#include <gmock/gmock.h>

#include "linked/pool.hpp"

namespace papilio::testing {
namespace {

using fault::PeerState;
using ::testing::Each;
using ::testing::ElementsAre;

std::byte* bytesAt(float& value) { return reinterpret_cast<std::byte*>(&value); }

// Each of these ranks gives its number. Returns what each of them has received.
std::vector<std::vector<float>> gather(Pool& pool, const std::vector<std::uint32_t>& ranks,
                                       OpKind kind, std::uint32_t root = 0) {
  std::vector<float> own(pool.size());
  std::vector<std::vector<float>> all(pool.size(), std::vector<float>(pool.size(), -1));
  std::vector<Outcome> outcomes;
  for (const std::uint32_t rank : ranks) {
    own[rank] = static_cast<float>(rank);
    engine::Places places;
    places.own = bytesAt(own[rank]);
    if (kind == OpKind::allgather || rank == root) {
      for (float& place : all[rank]) places.all.push_back(bytesAt(place));
    }
    engine::AllreduceRequest request{nullptr, {.kind = kind, .numel = 1}};
    request.shape.root = root;
    request.places = std::make_shared<const engine::Places>(std::move(places));
    outcomes.push_back(pool[rank].submit(std::move(request)));
  }
  for (Outcome& outcome : outcomes) EXPECT_EQ(outcome.get().error.text, "");
  return all;
}

// The same as a strict collective, which leaves out the ranks that are gone.
std::vector<std::vector<float>> gatherStrictly(Pool& pool,
                                               const std::vector<std::uint32_t>& ranks) {
  std::vector<std::vector<float>> all(pool.size(), std::vector<float>(pool.size(), -1));
  std::vector<Outcome> outcomes;
  for (const std::uint32_t rank : ranks) {
    all[rank][rank] = static_cast<float>(rank);
    engine::StrictRequest request;
    request.shape = {.kind = OpKind::allgather, .numel = 1};
    request.shape.strict = true;
    auto& pieces = request.phases.emplace_back().pieces;
    for (float& place : all[rank]) {
      pieces.push_back({bytesAt(all[rank][rank]), sizeof place, bytesAt(place), sizeof place});
    }
    outcomes.push_back(pool[rank].submit(std::move(request)));
  }
  for (Outcome& outcome : outcomes) EXPECT_EQ(outcome.get().error.text, "");
  return all;
}

bool sees(Member& member, std::uint32_t rank, PeerState state) {
  return eventually([&] { return member.group->peers().at(rank).state == state; });
}

TEST(Miners, TolerantCollectivesNeedOnlyTheLinksToValidators) {
  Pool pool(2, 4);
  pool.enterAll();
  EXPECT_THAT(gather(pool, {0, 1, 2, 3, 4, 5}, OpKind::allgather),
              Each(ElementsAre(0, 1, 2, 3, 4, 5)));
  EXPECT_THAT(gather(pool, {0, 1, 2, 3, 4, 5}, OpKind::gather, 1)[1],
              ElementsAre(0, 1, 2, 3, 4, 5));
  EXPECT_THAT(pool.linkCounts(), ElementsAre(5, 5, 2, 2, 2, 2));
  EXPECT_EQ(pool[2].group->peers()[3].state, PeerState::live);
}

TEST(Miners, AMessageLinksItsTwoEndsEvenIfTheReceiverNamesNoSender) {
  Pool pool(1, 3);
  pool.enterAll();
  float sent = 7;
  float received = 0;
  engine::MessageRequest message;
  message.bytes = sizeof sent;
  message.data = bytesAt(received);
  Outcome receive = pool[2].submit(message);
  message.sends = true;
  message.peer = Rank{2};
  message.data = bytesAt(sent);
  EXPECT_EQ(pool[1].submit(message).get().error.text, "");
  EXPECT_EQ(receive.get().peer, Rank{1});
  EXPECT_EQ(received, 7);
  EXPECT_THAT(pool.linkCounts(), ElementsAre(3, 2, 2, 1));
  EXPECT_EQ(pool[1].group->peers()[2].transport, "tls relayed");
}

TEST(Miners, ARootedGatherLinksItsRootAndAStrictCollectiveLinksAll) {
  Pool pool(1, 3);
  pool.enterAll();
  EXPECT_THAT(gather(pool, {0, 1, 2, 3}, OpKind::gather, 3)[3], ElementsAre(0, 1, 2, 3));
  EXPECT_THAT(pool.linkCounts(), ElementsAre(3, 2, 2, 3));
  EXPECT_THAT(gatherStrictly(pool, {0, 1, 2, 3}), Each(ElementsAre(0, 1, 2, 3)));
  EXPECT_THAT(pool.linkCounts(), Each(3));
}

TEST(Miners, TheValidatorReportsALeaveAlsoToAMinerThatComesLater) {
  Pool pool(1, 3);
  for (const std::uint32_t rank : {0, 1, 2}) pool.enter(rank);
  ASSERT_TRUE(sees(pool[0], 1, PeerState::live) && sees(pool[1], 0, PeerState::live));
  pool[1].group->leave();
  ASSERT_TRUE(sees(pool[0], 1, PeerState::left));
  pool.enter(3);
  ASSERT_TRUE(sees(pool[2], 1, PeerState::left) && sees(pool[3], 1, PeerState::left));
  EXPECT_THAT(gatherStrictly(pool, {0, 2, 3})[3], ElementsAre(0, -1, 2, 3));
  EXPECT_THAT(pool.linkCounts(), ElementsAre(3, 1, 2, 2));
}

TEST(Miners, AMinerThatTheValidatorHasLostIsNotAwaited) {
  for (const bool dead : {true, false}) {
    Pool pool(1, 2);
    pool.enterAll();
    if (dead) {
      const std::string record = pool[1].engine->localRecord();
      pool[0].withLinks([&](control::LinkService& links) { links.declareEnded(record); });
    } else {  // the validator's next call is refused, which does not prove a death
      ASSERT_EQ(pool[0].dial(pool[1]).why, "");
      const std::string record = pool[0].engine->localRecord();
      pool[1].withLinks([&](control::LinkService& links) { links.declareEnded(record); });
    }
    ASSERT_TRUE(sees(pool[0], 1, PeerState::dead));
    ASSERT_TRUE(sees(pool[2], 1, PeerState::dead));
    EXPECT_THAT(gatherStrictly(pool, {0, 2})[2], ElementsAre(0, -1, 2));
    EXPECT_EQ(pool[2].links().size(), 1U);
  }
}

TEST(Miners, AnEvictedMinerNeitherDialsNorWaitsForOtherMiners) {
  Pool pool(1, 2);
  pool.enterAll();
  ASSERT_TRUE(sees(pool[0], 1, PeerState::live));
  pool[0].group->expel(Rank{1});
  float value = 0;
  EXPECT_EQ(pool[1].submit(engine::AllreduceRequest{&value, {.numel = 1}}).get().error.kind,
            fault::ErrorKind::evicted);
  engine::StrictRequest barrier;
  barrier.shape.kind = OpKind::barrier;
  barrier.shape.strict = true;
  EXPECT_EQ(pool[1].submit(barrier).get().error.kind, fault::ErrorKind::evicted);
  engine::MessageRequest receive;
  receive.peer = Rank{2};
  EXPECT_EQ(pool[1].submit(receive).get().error.kind, fault::ErrorKind::peer_failed);
  EXPECT_THAT(pool.linkCounts(), ElementsAre(2, 1, 1));
}

}  // namespace
}  // namespace papilio::testing
