// A strict collective ends in its result or in an error that names the culprit.
#include "fault/strict_round.hpp"

#include <gtest/gtest.h>

namespace papilio::fault {
namespace {

constexpr Seq kSeq{3};
constexpr SchemaHash kSchema{9};

class StrictRoundTest : public testing::Test {
 protected:
  StrictRoundTest() {
    // One phase: a block from everybody, something for everybody.
    spec_.shape.kind = OpKind::allgather;
    spec_.shape.strict = true;
    spec_.shape.numel = 4;
    spec_.phases.push_back({{1, true}, {1, true}, {1, true}});
    spec_.needs_all = true;
  }
  void enters(Rank rank, const ContributorSet& with) {
    round_.hear(rank, msg::Enter{kSeq, spec_.shape, with});
  }
  void callsAnother(Rank rank) { round_.hear(rank, msg::Enter{kSeq, {}, members_.all()}); }
  const msg::Quit& lastQuit() const {
    return std::get<msg::Quit>(std::get<effect::SendControl>(out_.back()).body);
  }
  template <class E>
  std::size_t count() const {
    std::size_t n = 0;
    for (const auto& effect : out_) n += std::holds_alternative<E>(effect) ? 1 : 0;
    return n;
  }
  const effect::Finish* finish() const { return round_.end() ? &*round_.end() : nullptr; }
  void die(Rank rank) {
    members_.onGone(rank, Reason::dead);
    round_.onGone(rank);
  }

  GroupOptions options_;
  Members members_{3, Rank{0}, options_};
  StrictSpec spec_;
  Effects out_;
  StrictRound round_{members_, kSeq, out_};
};

TEST_F(StrictRoundTest, EndsWhenAllDataIsThereAndSent) {
  round_.enter(spec_, kSchema);
  EXPECT_EQ(count<effect::SendControl>(), 2u);  // ENTER
  enters(Rank{1}, members_.all());
  enters(Rank{2}, members_.all());
  EXPECT_EQ(count<effect::SendBlocks>(), 2u);
  round_.onPlaced(Rank{1}, 0, 0);
  EXPECT_EQ(
      round_.owing(), ContributorSet::firstN(3) - [] {
        ContributorSet me;
        me.insert(Rank{0});
        return me;
      }());
  round_.onPlaced(Rank{2}, 0, 0);
  EXPECT_EQ(count<effect::RunPhase>(), 1u);
  EXPECT_FALSE(round_.end());
  round_.onPosted(Rank{1}, 0);
  round_.onPosted(Rank{2}, 0);
  ASSERT_NE(finish(), nullptr);
  EXPECT_FALSE(finish()->error);
  EXPECT_EQ(finish()->report.outcome, Outcome::complete);
}

TEST_F(StrictRoundTest, RepeatedAndForeignBlocksAreNotWanted) {
  round_.enter(spec_, kSchema);
  EXPECT_TRUE(round_.wants(Rank{1}, 0, 0));
  round_.onPlaced(Rank{1}, 0, 0);
  EXPECT_FALSE(round_.wants(Rank{1}, 0, 0));
  EXPECT_FALSE(round_.wants(Rank{1}, 0, 1));
  EXPECT_FALSE(round_.wants(Rank{1}, 1, 0));
  EXPECT_FALSE(round_.wants(Rank{0}, 0, 0));
  EXPECT_FALSE(round_.wants(Rank{200}, 0, 0));
}

TEST_F(StrictRoundTest, FailsAtOnceWithoutANeededMember) {
  die(Rank{2});
  round_.enter(spec_, kSchema);
  ASSERT_NE(finish(), nullptr);
  EXPECT_EQ(finish()->error.kind, ErrorKind::peer_failed);
  EXPECT_TRUE(finish()->error.ranks.contains(Rank{2}));
  EXPECT_EQ(finish()->error.reason, Reason::dead);
  EXPECT_NE(finish()->error.text.find("rank 2"), std::string::npos);
  EXPECT_EQ(count<effect::SendControl>(), 1u);  // the other survivor hears why
}

TEST_F(StrictRoundTest, ADeathBeforeItsPartNamesTheDead) {
  round_.enter(spec_, kSchema);
  enters(Rank{1}, members_.all());
  die(Rank{1});
  ASSERT_NE(finish(), nullptr);
  EXPECT_TRUE(finish()->error.ranks.contains(Rank{1}));
  EXPECT_EQ(finish()->report.blamed.at(Rank{1}), Reason::dead);
}

TEST_F(StrictRoundTest, ADeathAfterItsPartDoesNotHurt) {
  round_.enter(spec_, kSchema);
  enters(Rank{1}, members_.all());
  round_.onPlaced(Rank{1}, 0, 0);
  die(Rank{1});
  EXPECT_FALSE(round_.end());
  enters(Rank{2}, members_.all());
  round_.onPlaced(Rank{2}, 0, 0);
  round_.onPosted(Rank{2}, 0);
  ASSERT_NE(finish(), nullptr);
  EXPECT_FALSE(finish()->error);
}

// Its data is in the others' sums as well: it counts, and the report says so.
TEST_F(StrictRoundTest, WhoGaveAllAndDiedIsAContributor) {
  round_.enter(spec_, kSchema);
  enters(Rank{1}, members_.all());
  enters(Rank{2}, members_.all());
  round_.onPlaced(Rank{1}, 0, 0);
  die(Rank{1});
  round_.onPlaced(Rank{2}, 0, 0);
  round_.onPosted(Rank{2}, 0);
  const effect::RunPhase* run = nullptr;
  for (const auto& effect : out_) {
    if (const auto* phase = std::get_if<effect::RunPhase>(&effect)) run = phase;
  }
  ASSERT_NE(run, nullptr);
  EXPECT_TRUE(run->members.contains(Rank{1}));
  ASSERT_NE(finish(), nullptr);
  EXPECT_TRUE(finish()->report.chunks[0].contributors.contains(Rank{1}));
  EXPECT_EQ(finish()->report.outcome, Outcome::complete);
}

// Members hear of a death one after the other. Two sums over different sets must not both be
// results.
TEST_F(StrictRoundTest, ASumDoesNotGoOnWithoutAMemberThatOthersCountOn) {
  spec_.shape.kind = OpKind::allreduce;
  spec_.needs_all = false;
  die(Rank{1});
  round_.enter(spec_, kSchema);
  EXPECT_FALSE(round_.end());
  enters(Rank{2}, members_.all());
  ASSERT_NE(finish(), nullptr);
  EXPECT_EQ(finish()->error.kind, ErrorKind::peer_failed);
  EXPECT_TRUE(finish()->error.ranks.contains(Rank{1}));
  EXPECT_EQ(finish()->error.reason, Reason::dead);
  EXPECT_TRUE(lastQuit().culprits.contains(Rank{1}));
}

// The other side of it: the peer knows why, this rank does not yet, and must not go on meanwhile.
TEST_F(StrictRoundTest, AMemberThatOthersMissIsNotSummedBeforeTheySayWhy) {
  spec_.shape.kind = OpKind::allreduce;
  spec_.needs_all = false;
  round_.enter(spec_, kSchema);
  enters(Rank{1}, members_.all());
  ContributorSet without = members_.all();
  without.erase(Rank{1});
  out_.clear();
  enters(Rank{2}, without);
  EXPECT_EQ(count<effect::SendBlocks>(), 0u) << "laid out for other members";
  round_.onPlaced(Rank{1}, 0, 0);
  round_.onPlaced(Rank{2}, 0, 0);
  round_.onPosted(Rank{1}, 0);
  EXPECT_EQ(finish(), nullptr);
  ContributorSet culprit;
  culprit.insert(Rank{1});
  round_.hear(Rank{2}, msg::Quit{kSeq, Reason::dead, culprit});
  ASSERT_NE(finish(), nullptr);
  EXPECT_EQ(finish()->error.ranks, culprit);
}

TEST_F(StrictRoundTest, ASumOverTheSameMembersGoesOnWithoutTheDead) {
  spec_.shape.kind = OpKind::allreduce;
  spec_.needs_all = false;
  die(Rank{1});
  round_.enter(spec_, kSchema);
  ContributorSet members = members_.all();
  members.erase(Rank{1});
  enters(Rank{2}, members);
  round_.onPlaced(Rank{2}, 0, 0);
  round_.onPosted(Rank{2}, 0);
  ASSERT_NE(finish(), nullptr);
  EXPECT_FALSE(finish()->error);
  EXPECT_EQ(finish()->report.chunks[0].contributors, members);
  EXPECT_EQ(finish()->report.outcome, Outcome::degraded);
}

TEST_F(StrictRoundTest, TheCulpritHearsOfItAndBlamesNobody) {
  round_.enter(spec_, kSchema);
  ContributorSet me;
  me.insert(Rank{0});
  round_.hear(Rank{2}, msg::Quit{kSeq, Reason::corrupt, me});
  ASSERT_NE(finish(), nullptr);
  EXPECT_EQ(finish()->error.kind, ErrorKind::peer_failed);
  EXPECT_TRUE(finish()->report.self_suspect);
  EXPECT_TRUE(finish()->report.blamed.empty());
}

// It was told of its eviction, and replies that it no longer knows this collective.
TEST_F(StrictRoundTest, WhatARankThatIsLeftOutSaysOfItEndsNothing) {
  spec_.needs_all = false;
  die(Rank{1});
  round_.enter(spec_, kSchema);
  ContributorSet me;
  me.insert(Rank{0});
  round_.hear(Rank{1}, msg::Quit{kSeq, Reason::slow, me});
  EXPECT_FALSE(round_.end());
}

TEST_F(StrictRoundTest, FailureIsToldToTheCulpritToo) {
  round_.enter(spec_, kSchema);
  out_.clear();
  RoundError error{ErrorKind::peer_failed, {}, Reason::corrupt, "damaged", {}, {}};
  error.ranks.insert(Rank{1});
  round_.fail(error);
  EXPECT_EQ(count<effect::SendControl>(), 2u);
  const auto sent = out_.size();
  round_.fail(error);  // once
  EXPECT_EQ(out_.size(), sent);
}

// Rank 1 lost rank 2 and can not tell it: this rank does.
TEST_F(StrictRoundTest, TheCulpritHearsOfItFromThoseItStillReaches) {
  round_.enter(spec_, kSchema);
  out_.clear();
  ContributorSet lost;
  lost.insert(Rank{2});
  round_.hear(Rank{1}, msg::Quit{kSeq, Reason::unreachable, lost});
  EXPECT_EQ(std::get<effect::SendControl>(out_.back()).to, Rank{2});
  EXPECT_EQ(lastQuit().culprits, lost);
}

TEST_F(StrictRoundTest, ATieWaitsForWhoHasNotCalledYet) {
  round_.enter(spec_, kSchema);
  callsAnother(Rank{1});
  EXPECT_FALSE(round_.end());
  enters(Rank{2}, members_.all());
  ASSERT_TRUE(round_.end());
  EXPECT_EQ(finish()->error.kind, ErrorKind::peer_failed);
  EXPECT_EQ(finish()->error.ranks, only(Rank{1}));
}

TEST_F(StrictRoundTest, WhoComesLastAndIsOutvotedAccusesNobodyElse) {
  callsAnother(Rank{1});
  callsAnother(Rank{2});
  round_.enter(spec_, kSchema);
  ASSERT_TRUE(round_.end());
  EXPECT_EQ(finish()->error.kind, ErrorKind::schema_mismatch);
  EXPECT_EQ(lastQuit().culprits, only(Rank{0}));
}

TEST_F(StrictRoundTest, ARankEvictedDuringABarrierCanNotFailIt) {
  spec_ = {};
  spec_.shape.kind = OpKind::barrier;
  round_.enter(spec_, kSchema);
  die(Rank{1});
  round_.hear(Rank{1}, msg::Quit{kSeq, Reason::slow, only(Rank{1})});
  enters(Rank{2}, members_.all());
  EXPECT_FALSE(round_.end().value().error);
}

TEST_F(StrictRoundTest, WhoCameFirstAndWasLostSinceIsToldSo) {
  spec_.needs_all = false;
  enters(Rank{1}, members_.all());
  die(Rank{1});
  round_.enter(spec_, kSchema);
  EXPECT_EQ(lastQuit().culprits, only(Rank{1}));
}

}  // namespace
}  // namespace papilio::fault
