// A long job sees many processes come and go.
#include <gmock/gmock.h>
#include <malloc.h>

#include "control/record.hpp"
#include "linked/pool.hpp"

namespace papilio::testing {
namespace {

using control::kEndedLinksKept;
using control::LinkService;

// Ends the links to made-up processes, which are never dialled. Returns the last one's record.
std::string endLinks(const Member& member, std::uint64_t first, std::uint64_t count) {
  control::Record record = control::parseRecord(member.engine->localRecord());
  record.network += 1;
  for (std::uint64_t process = first; process < first + count; ++process) {
    record.process = ProcessId{process};
    member.withLinks([&](LinkService& links) { links.declareEnded(formatRecord(record)); });
    // A process has a limited number of links between two sweeps.
    if (process % 500 == 0 || process + 1 == first + count) {
      EXPECT_TRUE(eventually([&] { return member.links().size() <= kEndedLinksKept; }));
    }
  }
  return formatRecord(record);
}

TEST(EndedLinks, TwentyThousandLeaveAFewBytesEach) {
  constexpr std::size_t kCount = 20'000;
  const Member member(0, false);
  endLinks(member, 1, 1000);
  const auto allocated = [] { return mallinfo2().uordblks + mallinfo2().hblkhd; };
  const std::size_t before = allocated();
  const std::string last = endLinks(member, 1001, kCount);
  EXPECT_LT(allocated(), before + 50 * kCount);
  const auto links = member.links();
  EXPECT_EQ(links.size(), kEndedLinksKept);
  const auto newest = std::ranges::find(links, last, &control::LinkInfo::record);
  ASSERT_NE(newest, links.end());
  EXPECT_EQ(newest->state, "ended");
  EXPECT_EQ(newest->why, "reported by its host");
}

TEST(EndedLinks, AProcessWithOnlyATombstoneCannotResume) {
  const Member validator(0, false);
  const Member miner(1, true);
  const std::string record = miner.engine->localRecord();
  validator.withLinks([&](LinkService& links) { links.declareEnded(record); });
  endLinks(validator, 1, kEndedLinksKept);
  const auto listed = [&] {
    return std::ranges::count(validator.links(), record, &control::LinkInfo::record);
  };
  ASSERT_EQ(listed(), 0);

  miner.dial(validator);
  ASSERT_TRUE(eventually([&] { return miner.links().at(0).state == "ended"; }));
  EXPECT_THAT(miner.links()[0].why, ::testing::HasSubstr("has given this process up"));
  EXPECT_FALSE(validator.withLinks([&](LinkService& links) { return links.meet(record); }));
  EXPECT_FALSE(validator.withLinks([&](LinkService& links) { return links.post(record, {}); }));
  validator.engine->meet(record);
  EXPECT_EQ(validator.engine->reachable({record}).second, 0U);
  EXPECT_EQ(listed(), 0);
}

TEST(EndedLinks, AGroupKeepsTheRankOfALinkThatWasFreed) {
  Pool pool(1, 1);
  pool.enterAll();
  const std::string record = pool[1].engine->localRecord();
  pool[0].withLinks([&](LinkService& links) { links.declareEnded(record); });
  endLinks(pool[0], 1, 2 * kEndedLinksKept);
  ASSERT_EQ(std::ranges::count(pool[0].links(), record, &control::LinkInfo::record), 0);
  float value = 3;
  EXPECT_FALSE(pool[0].submit(engine::AllreduceRequest{&value, {.numel = 1}}).get().error);
  const engine::PeerInfo peer = pool[0].group->peers().at(1);
  EXPECT_EQ(peer.state, fault::PeerState::dead);
  EXPECT_NE(peer.address, "");
}

}  // namespace
}  // namespace papilio::testing
