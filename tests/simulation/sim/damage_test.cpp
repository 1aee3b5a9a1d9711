// Data that arrives damaged, and results that are not the same for all.
#include <gtest/gtest.h>

#include <map>
#include <set>
#include <string>

#include "core/layout.hpp"
#include "fault/validation/digest_check.hpp"
#include "sim/world.hpp"

namespace papilio::sim {
namespace {

Workload job(std::uint32_t ranks) {
  Workload work;
  work.ranks.resize(ranks);
  for (auto& rank : work.ranks) rank.options.patience = 1s;
  RoundShape shape;
  shape.numel = 100;
  work.ops.assign(8, shape);
  return work;
}

void expectClean(const World& world, const Checker& checker) {
  EXPECT_GE(world.fired(), 1u);
  for (const auto& violation : checker.violations()) ADD_FAILURE() << violation;
}

// Most of what rank 1 sends arrives damaged: it is sent again until it is right, and counts.
TEST(Damage, CostsMessagesAndNobodyItsPlace) {
  World world(job(3), 1);
  for (const Rank to : {Rank{0}, Rank{2}}) {
    world.network().link(Rank{1}, to).corrupt_payload = 0.7;
  }
  world.noteFired();
  world.run();
  expectClean(world, world.checker());
  EXPECT_GT(world.network().counters().corrupted, 4u);
  EXPECT_EQ(world.checker().tally().complete, 3 * 8u);
}

// Nothing of it ever arrives as it was: then it has to go, or nobody would get any further.
TEST(Damage, ThatDoesNotEndCostsThePlace) {
  for (const Rank victim : {Rank{0}, Rank{1}}) {
    SCOPED_TRACE("rank " + std::to_string(victim.value));
    Workload work = job(3);
    for (auto& shape : work.ops) shape.numel = 60'000;  // each reduces: both others see it
    World world(std::move(work), 1);
    world.checker().mark(victim);
    world.onEnter(victim, Seq{3}, Duration{}, [&] {
      world.noteFired();
      for (std::uint32_t to = 0; to < 3; ++to) {
        if (Rank{to} != victim) world.network().link(victim, Rank{to}).corrupt_payload = 1;
      }
    });
    world.run();
    expectClean(world, world.checker());
    for (const auto& done : world.returns()) {
      if (done.rank == victim) continue;
      EXPECT_FALSE(done.round.error) << done.round.error.text;
      EXPECT_LE(done.round.active, 500ms);
      for (const auto& [rank, reason] : done.round.report.blamed) {
        EXPECT_EQ(reason, Reason::corrupt);
      }
    }
  }
}

// What one reducer sends to rank 1 in one round is not what it sends to the others, and no checksum
// shows it. What they say of it in their contributions does, some rounds later.
TEST(Equivocation, IsNoticedByWhoGotOtherResults) {
  constexpr std::uint32_t kRanks = 4;
  for (const std::uint64_t numel : {100, 60'000}) {
    const auto watched = [&](std::uint64_t seq) {
      return fault::DigestCheck::watched(Layout(numel, 4, kRanks, Seq{seq}), Seq{seq});
    };
    const bool small = Layout(numel, 4, kRanks, Seq{1}).chunkCount() == 1;
    for (std::uint64_t seq = 3; seq < 11; ++seq) {
      const Rank liar = watched(seq);
      // A small tensor has one reducer; nobody else hears what the others say.
      const Rank hearer = watched(seq + fault::DigestCheck::kBehind);
      if (liar == Rank{1} || (small && hearer == liar)) continue;
      SCOPED_TRACE(std::to_string(numel) + " elements, seq " + std::to_string(seq));
      Workload work = job(kRanks);
      RoundShape shape = work.ops[0];
      shape.numel = numel;
      work.ops.assign(40, shape);
      World world(std::move(work), seq);
      world.network().link(liar, Rank{1}).forged = Seq{seq};
      world.run();
      EXPECT_GT(world.network().counters().corrupted, 0u);
      std::set<Rank> noticed;
      for (const auto& [who, event] : world.events()) {
        ASSERT_EQ(event.kind, fault::EventKind::equivocation) << event.detail;
        EXPECT_EQ(event.rank, liar);
        EXPECT_EQ(event.seq, Seq{seq});
        EXPECT_TRUE(noticed.insert(who).second) << "said twice by rank " << who.value;
      }
      EXPECT_EQ(noticed.count(liar), 0u);
      EXPECT_EQ(noticed.size(), small ? 1 : kRanks - 1);
    }
  }
}

}  // namespace
}  // namespace papilio::sim
