// The view change decides the next view's members and its boundary, and no two ranks disagree.
#include "fault/membership/view_change.hpp"

#include <gtest/gtest.h>

#include <cstdlib>
#include <iostream>
#include <random>
#include <unordered_set>

#include "core/hash.hpp"

namespace papilio::fault {
namespace {

using Kind = Boundary::Kind;
const auto kFour = ContributorSet::firstN(4);
const auto kThree = ContributorSet::firstN(3);
const Joiner kJoiner{Rank{3}, "127.0.0.1:4000 00000000deadbeef"};

TEST(ViewChange, NeitherAGoodbyeNorAJoinerWithoutRoomCallsForOne) {
  ViewChange view_change(Rank{0}, kFour, Quorum::live);
  view_change.want({Party{kJoiner}});
  view_change.onLiveMembers(kFour - only(Rank{1}), false);
  EXPECT_FALSE(view_change.look(7));
  EXPECT_FALSE(view_change.asks());
}

TEST(ViewChange, WhoDiedBeforeTheFirstBoundaryIsLeftOutAfterIt) {
  ViewChange view_change(Rank{0}, kFour, Quorum::live);
  view_change.onLiveMembers(only(Rank{0}), true);
  EXPECT_FALSE(view_change.look(0));
  EXPECT_TRUE(view_change.asks());
  EXPECT_TRUE(view_change.look(1));
  EXPECT_EQ(view_change.at(1).value().kind, Kind::pass);
  EXPECT_EQ(view_change.at(2).value().next, (NextView{2, only(Rank{0}), {}}));
}

TEST(ViewChange, TheViewBeginsAfterTheFurthestWhenAllHaveIt) {
  ViewChange view_change(Rank{0}, kFour, Quorum::live);
  view_change.want({Party{kJoiner}});
  view_change.onLiveMembers(kThree, true);
  view_change.hear(Rank{1}, {Rank{0}, 9});
  view_change.look(7);
  EXPECT_FALSE(view_change.at(8));
  EXPECT_EQ(view_change.lacks(), only(Rank{2}));
  view_change.hear(Rank{2}, {Rank{0}, 8});
  view_change.look(8);
  const NextView view{10, kFour, {kJoiner}};
  EXPECT_EQ(view_change.announcement()->view, view);
  EXPECT_EQ(view_change.at(9).value().kind, Kind::pass);
  view_change.hear(Rank{1}, {Rank{0}, 9, view});
  EXPECT_FALSE(view_change.at(10));
  view_change.hear(Rank{2}, {Rank{0}, 8, view});
  EXPECT_EQ(view_change.at(10).value().kind, Kind::install);
  EXPECT_EQ(view_change.at(11).value().kind, Kind::expelled) << "it has missed the beginning";
}

TEST(ViewChange, OneViewAdmitsAllThatAsk) {
  ViewChange view_change(Rank{0}, only(Rank{0}), Quorum::live);
  std::vector<Party> parties;
  for (std::uint32_t rank = kMaxRanks - 1; rank > 0; --rank) parties.push_back({{Rank{rank}, "r"}});
  parties.push_back({{Rank{1}, "a second process for that slot"}});
  view_change.want(parties);
  view_change.look(1);
  const NextView view = view_change.at(2).value().next;
  EXPECT_EQ(view.members, ContributorSet::firstN(kMaxRanks));
  EXPECT_EQ(view.joiners.size(), kMaxJoiners);
  EXPECT_TRUE(parseControl(encode(ControlMessage{GroupId{1}, *view_change.announcement()})));
}

TEST(ViewChange, APartyWaitsUntilAllOfItsSlotsAreFree) {
  ViewChange view_change(Rank{0}, ContributorSet::firstN(2), Quorum::live);
  const Party party{{Rank{1}, "still a member"}, kJoiner};
  view_change.want({party});
  EXPECT_FALSE(view_change.look(1));
  view_change.onLiveMembers(only(Rank{0}), false);
  EXPECT_TRUE(view_change.look(1));
  EXPECT_EQ(view_change.at(2).value().next.joiners, party);
}

// Two processes in one slot would both call themselves that rank.
TEST(ViewChange, WhoseSlotWentToAnotherProcessIsExpelled) {
  ViewChange view_change(Rank{3}, kFour, Quorum::live);
  view_change.hear(Rank{0}, {Rank{0}, 7, NextView{8, kFour, {kJoiner}}});
  view_change.look(5);
  EXPECT_EQ(view_change.at(6).value().kind, Kind::expelled);
}

TEST(ViewChange, WhoFindsThatMostWentOnIsExpelled) {
  ViewChange view_change(Rank{1}, kThree, Quorum::live);
  view_change.onAhead(Rank{0});
  EXPECT_TRUE(view_change.asks());
  EXPECT_EQ(view_change.at(1).value().kind, Kind::pass);
  view_change.onAhead(Rank{2});
  EXPECT_EQ(view_change.at(1).value().kind, Kind::expelled);
}

TEST(ViewChange, WithoutTheMajorityThatWasAskedForNothingIsDecided) {
  ViewChange view_change(Rank{0}, kFour, Quorum::majority);
  view_change.onLiveMembers(ContributorSet::firstN(2), true);
  view_change.hear(Rank{1}, {Rank{0}, 7});
  view_change.look(7);
  EXPECT_FALSE(view_change.announcement()->view);
  EXPECT_EQ(view_change.at(8).value().kind, Kind::undecided);
  EXPECT_EQ(view_change.at(8).value().silent, kFour - ContributorSet::firstN(2));
}

// The `doomed` members are evicted in that order, at any moment. Each other member hears of it at
// any time, but they never do: they continue to send, or their messages never arrive.
class Assembly {
 public:
  Assembly(std::uint32_t n, std::vector<Rank> doomed) : n_(n), doomed_(std::move(doomed)) {
    stay_ = ContributorSet::firstN(n);
    for (const Rank rank : doomed_) stay_.erase(rank);
    for (std::uint32_t r = 0; r < n; ++r) {
      const auto all = ContributorSet::firstN(n);
      seats_.push_back(
          {ViewChange(Rank{r}, all, Quorum::live), all, {}, std::vector<std::size_t>(n)});
      const Joiner joiner{Rank{n}, "known to " + std::to_string(r)};  // each would make another
      seats_[r].view_change.want({Party{joiner}});
      react(r);
    }
  }

  struct Move {
    std::uint32_t at;
    Rank about;
    bool out;  // otherwise its next announcement arrives
  };
  std::vector<Move> moves() const {
    std::vector<Move> out;
    for (std::uint32_t r = 0; r < n_; ++r) {
      (seats_[r].in - only(Rank{r})).forEach([&](Rank from) {
        if (seats_[r].read[from.value] < seats_[from.value].said.size())
          out.push_back({r, from, false});
      });
      for (const Rank rank : doomed_) {
        if (rank.value == r) break;
        if (seats_[r].in.contains(rank)) out.push_back({r, rank, true});
      }
    }
    return out;
  }
  void play(const Move& move) {
    Seat& seat = seats_[move.at];
    const auto from = move.about.value;
    move.out ? seat.in.erase(move.about)
             : seat.view_change.hear(move.about, seats_[from].said[seat.read[from]++]);
    react(move.at);
  }
  // One view at most; and when nothing moves any more, all that stay are in it.
  bool holds(bool over) const { return !split_ && (!over || (stay_ - entered_).empty()); }
  std::uint64_t key() const {
    std::uint64_t out = entered_.words()[0];
    for (const Seat& seat : seats_) {
      out = hashCombine(hashCombine(out, seat.story), seat.in.words()[0]);
      seat.in.forEach([&](Rank from) { out = hashCombine(out, seat.read[from.value]); });
    }
    return out;
  }

 private:
  struct Seat {
    ViewChange view_change;
    ContributorSet in;
    std::vector<msg::Next> said;
    std::vector<std::size_t> read;  // of what each has said
    std::uint64_t story = 0;
  };
  void react(std::uint32_t r) {
    Seat& seat = seats_[r];
    seat.view_change.onLiveMembers(seat.in, true);
    if (seat.view_change.look(1 + r)) {
      const msg::Next& announcement = seat.said.emplace_back(*seat.view_change.announcement());
      seat.story =
          hashCombine(seat.story + announcement.coordinator.value,
                      hashBytes(describe(announcement) +
                                (announcement.view ? announcement.view->joiners[0].record : "")));
    }
    const auto& view = seat.said.back().view;
    const auto boundary = view ? seat.view_change.at(view->step) : std::nullopt;
    if (!boundary || boundary->kind != Kind::install) return;
    split_ = split_ || (view_ && view != view_) || view->step <= 1 + r;
    view_ = view;
    entered_.insert(Rank{r});
  }

  std::uint32_t n_;
  std::vector<Rank> doomed_;
  ContributorSet stay_, entered_;
  std::vector<Seat> seats_;
  std::optional<NextView> view_;
  bool split_ = false;
};

bool alwaysHolds(const Assembly& now, std::unordered_set<std::uint64_t>& seen) {
  const auto moves = now.moves();
  if (!now.holds(moves.empty())) return false;
  return !seen.insert(now.key()).second || std::ranges::all_of(moves, [&](const auto& move) {
    Assembly next = now;
    next.play(move);
    return alwaysHolds(next, seen);
  });
}

TEST(ViewChangeSearch, NothingThatHappensToThreeSplitsThem) {
  std::size_t states = 0;
  std::vector order{Rank{0}, Rank{1}, Rank{2}};
  do {
    for (int doomed = 0; doomed < 3; ++doomed) {
      std::unordered_set<std::uint64_t> seen;
      ASSERT_TRUE(alwaysHolds({3, {order.begin(), order.begin() + doomed}}, seen));
      states += seen.size();
    }
  } while (std::next_permutation(order.begin(), order.end()));
  std::cout << states << " states\n";
}

TEST(ViewChangeSearch, NoRandomOrderSplitsMore) {
  const std::uint64_t runs = std::getenv("PAPILIO_TEST_SOAK") != nullptr ? 1'000'000 : 20'000;
  for (std::uint64_t seed = 0; seed < runs; ++seed) {
    std::mt19937_64 random(seed);
    const auto n = static_cast<std::uint32_t>(4 + random() % 2);
    auto doomed = ContributorSet::firstN(n).ranks();
    // Otherwise one coordinator after the other.
    if (random() % 2 == 0) std::ranges::shuffle(doomed, random);
    doomed.resize(random() % n);
    Assembly assembly(n, doomed);
    for (auto moves = assembly.moves(); !moves.empty(); moves = assembly.moves()) {
      const auto move = moves[random() % moves.size()];
      if (!move.out || random() % (1 + seed % 8) == 0) assembly.play(move);
    }
    ASSERT_TRUE(assembly.holds(true)) << "seed " << seed;
  }
}

}  // namespace
}  // namespace papilio::fault
