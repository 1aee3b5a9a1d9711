#include "fault/absence.hpp"

#include <gtest/gtest.h>

#include <array>

namespace papilio::fault {
namespace {

constexpr ProgramState kBenchmark{};
constexpr ProgramState kAfterBackward{Phase::other, true};
constexpr ProgramState kInForward{Phase::forward, true};
constexpr ProgramState kInUpdate{Phase::update, true};
constexpr ProgramState kEvaluating{Phase::evaluation, true};
constexpr std::array kEveryState{kBenchmark, kAfterBackward, kInForward, kInUpdate, kEvaluating};

RoundShape callOf(OpKind kind, std::uint64_t numel, ReduceOp op = ReduceOp::sum) {
  RoundShape shape;
  shape.kind = kind;
  shape.numel = numel;
  shape.op = op;
  return shape;
}

TEST(Absence, ABarrierNeedsNobodyAndABroadcastOnlyItsRoot) {
  for (const ProgramState& program : kEveryState) {
    EXPECT_EQ(needOf(callOf(OpKind::barrier, 1), program), Need::none);
    EXPECT_EQ(needOf(callOf(OpKind::broadcast, 1), program), Need::root);
  }
}

TEST(Absence, TheSetupOfATrainingNeedsAllRanks) {
  const RoundShape barrier = callOf(OpKind::barrier, 1);
  EXPECT_EQ(needOf(barrier, {.unmodified = true}), Need::barrier);
  EXPECT_EQ(needOf(barrier, {.trains = true, .unmodified = true}), Need::none);
  EXPECT_EQ(answerTo(Need::setup, kBenchmark, false), Answer::fail_training);
}

TEST(Absence, SumsOfGradientsAndOfBenchmarksGoOn) {
  for (const ReduceOp op : {ReduceOp::sum, ReduceOp::avg, ReduceOp::premul_sum}) {
    EXPECT_EQ(needOf(callOf(OpKind::allreduce, 1000, op), kAfterBackward), Need::none);
    EXPECT_EQ(needOf(callOf(OpKind::reduce, 1000, op), kBenchmark), Need::setup);
  }
  EXPECT_EQ(needOf(callOf(OpKind::allreduce, 5, ReduceOp::max), kAfterBackward), Need::reduction);
}

TEST(Absence, FourElementsGoOnOnlyInATrainingStep) {
  for (const OpKind kind : {OpKind::allreduce, OpKind::allgather, OpKind::gather}) {
    EXPECT_EQ(needOf(callOf(kind, 4), kInForward), Need::none);
    EXPECT_EQ(needOf(callOf(kind, 4), kAfterBackward), Need::none);
    EXPECT_EQ(needOf(callOf(kind, 1), kEvaluating), Need::evaluation);
    EXPECT_NE(needOf(callOf(kind, 5), kInForward), Need::none);
    EXPECT_NE(needOf(callOf(kind, 1), {Phase::forward, false}), Need::none);
  }
  EXPECT_EQ(needOf(callOf(OpKind::allgather, 1), kBenchmark), Need::gather);
}

TEST(Absence, ALargerGatherNeverGoesOn) {
  for (const ProgramState& program : kEveryState)
    EXPECT_NE(needOf(callOf(OpKind::allgather, 5), program), Need::none);
}

TEST(Absence, AnUpdateMayOnlyAverageOrAddAFewScalars) {
  EXPECT_EQ(needOf(callOf(OpKind::allreduce, 1000, ReduceOp::avg), kInUpdate), Need::none);
  EXPECT_EQ(needOf(callOf(OpKind::allreduce, 1), kInUpdate), Need::none);
  EXPECT_EQ(needOf(callOf(OpKind::allreduce, 5), kInUpdate), Need::update);
  EXPECT_EQ(needOf(callOf(OpKind::allgather, 1), kInUpdate), Need::update);
}

TEST(Absence, OnlyAStepThatCanBeDiscardedOrTheOptionAvoidsTheError) {
  EXPECT_EQ(answerTo(Need::gather, kInForward, false), Answer::fail);
  EXPECT_EQ(answerTo(Need::gather, {Phase::forward, true, true}, false), Answer::discard_step);
  EXPECT_EQ(answerTo(Need::evaluation, kEvaluating, true), Answer::warn);
  EXPECT_EQ(answerTo(Need::update, kInUpdate, true), Answer::fail_update);
}

}  // namespace
}  // namespace papilio::fault
