// Random jobs rarely need this rule: a rank accepts no result from a former reducer.
#include <gtest/gtest.h>

#include "fault/protocol/round.hpp"

namespace papilio::fault::protocol {
namespace {

RoundShape small() {
  RoundShape shape;
  shape.numel = 10;
  return shape;
}

TEST(Round, AContributionThatWentElsewhereIsNotAnsweredByTheOldReducer) {
  const Seq seq{1};
  const Rank owner = Layout::of(small(), 4, seq, {}, false).owner(ChunkIndex{0});
  const Rank me{(owner.value + 2) % 4};
  LiveMembers members(me, 4);
  Round round(members, {4}, seq, small());
  Effects effects;
  round.enter({}, effects);
  const Result late{seq, ChunkIndex{0}, {owner, members.in(), 4, {}}, seq};
  EXPECT_TRUE(round.wants(owner, late));
  members.remove(owner, Reason::unreachable);
  round.shrink(effects);
  EXPECT_FALSE(round.wants(owner, late));
  EXPECT_FALSE(round.over());
  const Rank next{(owner.value + 1) % 4};
  EXPECT_EQ(std::get<effect::SendContribution>(effects.back()).to, next);
  EXPECT_TRUE(round.wants(next, {seq, ChunkIndex{0}, {next, members.in(), 3, {}}, seq}));
}

// The host's sum of ranks 0 and 1 has failed at rank 0, and the reducer, rank 1, has timed out.
TEST(Round, WhoHasQuitIsNotAskedForTheSumOfItsHost) {
  const LiveMembers members(Rank{1}, 3);
  RoundShape shape;
  shape.numel = 10;
  const ChunkIndex chunk{0};
  Seq seq{1};
  while (Layout::of(shape, 3, seq, {}, false).owner(chunk) != members.me()) ++seq.value;
  Round round(members, {3}, seq, shape);
  Effects effects;
  round.enter({ContributorSet::firstN(2)}, effects);
  round.quitHere(effects);
  round.hear(Rank{0}, {seq, chunk, shape, false, {}, {}, seq}, effects);
  round.hear(Rank{2}, {seq, chunk, shape, true, only(Rank{2}), {}, seq}, effects);
  ASSERT_EQ(effects.size(), 1u);
  EXPECT_EQ(std::get<effect::Reduce>(effects[0]).from, only(Rank{2}));
}

// Its successor has computed another result without this rank, and some ranks have accepted that.
TEST(Round, ARootThatHasQuitPassesNoResultOn) {
  LiveMembers members(Rank{3}, 4);
  RoundShape shape;
  shape.kind = OpKind::broadcast;
  shape.root = 3;
  shape.numel = 100'000;
  Round round(members, {4}, Seq{1}, shape);
  Effects effects;
  round.enter({}, effects);
  round.onReduced(ChunkIndex{0}, {Rank{3}, only(Rank{3}), 1, {}}, effects);
  round.quitHere(effects);
  effects.clear();
  members.remove(Rank{0}, Reason::dead);
  round.shrink(effects);
  EXPECT_TRUE(effects.empty());
}

TEST(Round, WhoHasQuitASumServesWhatOthersHaveAndNotWhatItHad) {
  LiveMembers members(Rank{2}, 4);
  RoundShape shape;
  shape.numel = 40'000;
  const Seq seq{1};
  const ChunkIndex chunk{0};
  Round round(members, {4}, seq, shape);
  Effects effects;
  round.enter({}, effects);
  round.take({seq, chunk, {Rank{0}, members.in(), 4, {}}, seq}, effects);
  round.quitHere(effects);
  EXPECT_TRUE(std::holds_alternative<effect::Release>(effects.back()));
  for (const Rank reducer : {Rank{0}, Rank{1}}) {
    members.remove(reducer, Reason::dead);
    round.shrink(effects);
  }
  const Made second{Rank{1}, only(Rank{1}) | only(Rank{3}), 2, {}};
  round.hear(Rank{3}, {seq, chunk, shape, false, {}, second, seq}, effects);
  EXPECT_EQ(round.made(chunk).from, second.from);
}

// Else the first round after a death waits for the pages of a whole shard.
TEST(Round, OfASuccessorOneWindowIsKeptAsOfAnOwner) {
  LiveMembers members(Rank{2}, 3);
  members.remove(Rank{0}, Reason::dead);
  RoundShape shape;
  shape.numel = 3 << 22;
  Round round(members, {3}, Seq{1}, shape);
  Effects effects;
  round.enter({}, effects);
  for (std::uint32_t p = 0; p < 5 * kCredits; ++p) {
    const Result result{Seq{1}, ChunkIndex{p}, {Rank{1}, members.in(), 2, {}}, Seq{1}};
    ASSERT_TRUE(round.wants(Rank{1}, result));
    round.take(result, effects);
  }
  EXPECT_EQ(round.keptBytes(), kCredits * maxChunkBytes(3, false));
}

}  // namespace
}  // namespace papilio::fault::protocol
