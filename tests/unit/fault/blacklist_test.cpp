// Terms end, and what has none is not shortened.
#include "fault/validation/blacklist.hpp"

#include <gtest/gtest.h>

namespace papilio::fault {
namespace {

constexpr Time kStart{100s};

TEST(Blacklist, ExpiresInTime) {
  Blacklist list;
  list.add(kStart, Rank{2}, Incarnation{5}, Reason::slow, 10s);
  list.add(kStart, Rank{3}, Incarnation{6}, Reason::schema, std::nullopt);
  EXPECT_EQ(list.nextExpiry(), kStart + 10s);
  EXPECT_TRUE(list.expire(kStart + 9s).empty());
  const auto over = list.expire(kStart + 10s);
  ASSERT_EQ(over.size(), 1u);
  EXPECT_EQ(over[0].rank, Rank{2});
  EXPECT_EQ(over[0].incarnation, Incarnation{5});
  EXPECT_FALSE(list.contains(Rank{2}));
  EXPECT_TRUE(list.contains(Rank{3}));
  EXPECT_EQ(list.nextExpiry(), kNever);
  EXPECT_TRUE(list.expire(kStart + 1000h).empty());
}

TEST(Blacklist, AnEndlessEntryIsNotShortened) {
  Blacklist list;
  list.add(kStart, Rank{3}, Incarnation{1}, Reason::schema, std::nullopt);
  EXPECT_EQ(list.add(kStart, Rank{3}, Incarnation{1}, Reason::slow, 5s).reason, Reason::schema);
  const auto& banned = list.add(kStart, Rank{3}, Incarnation{1}, Reason::manual, std::nullopt);
  EXPECT_EQ(banned.reason, Reason::schema) << "an unban would let it in again";
  EXPECT_TRUE(list.expire(kStart + 10s).empty());
  EXPECT_TRUE(list.remove(Rank{3}));
  EXPECT_FALSE(list.remove(Rank{3}));
}

}  // namespace
}  // namespace papilio::fault
