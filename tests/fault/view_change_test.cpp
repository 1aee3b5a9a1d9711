// The ballot on the next view: who is in it, where it begins, and that nobody disagrees.
#include "fault/view_change.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <cstdlib>
#include <map>

#include "view_change_world.hpp"

namespace papilio::fault {
namespace {

using State = ViewWorld::State;

const Joiner kJoiner{Rank{3}, "127.0.0.1:4000 00000000deadbeef"};

void wantEverywhere(ViewWorld& world, const Joiner& joiner) {
  for (std::uint32_t r = 0; r < world.size(); ++r) world.want(Rank{r}, joiner);
}

TEST(ViewChange, NobodyAsksAsLongAsNothingHappens) {
  ViewWorld world(4, 1);
  world.run(Time{3s});
  for (std::uint32_t r = 0; r < 4; ++r) {
    EXPECT_FALSE(world.node(r).machine->engaged());
    EXPECT_GT(world.node(r).reached, 50U);
  }
}

TEST(ViewChange, ADeadMembersSlotGoesToItsSuccessor) {
  ViewWorld world(4, 2);
  world.at(Time{2s}, [&] { world.kill(Rank{3}); });
  world.at(Time{2s + 1ms}, [&] { wantEverywhere(world, kJoiner); });
  world.run(Time{4s});
  const auto view = world.node(0).view;
  ASSERT_TRUE(view);
  EXPECT_EQ(view->members, ContributorSet::firstN(4));
  ASSERT_EQ(view->joiners.size(), 1U);
  EXPECT_EQ(view->joiners[0], kJoiner);
  for (std::uint32_t r = 0; r < 3; ++r) {
    EXPECT_EQ(world.node(r).state, State::installed) << r;
    EXPECT_EQ(world.node(r).view, view) << r;
    EXPECT_EQ(world.node(r).reached, view->step) << r;
  }
}

TEST(ViewChange, WithoutASuccessorTheDeadMemberIsLeftOut) {
  ViewWorld world(4, 3);
  world.at(Time{2s}, [&] { world.kill(Rank{0}); });
  world.run(Time{4s});
  for (std::uint32_t r = 1; r < 4; ++r) {
    ASSERT_EQ(world.node(r).state, State::installed) << r;
    EXPECT_FALSE(world.node(r).view->members.contains(Rank{0}));
    EXPECT_TRUE(world.node(r).view->joiners.empty());
  }
}

// Without boundaries no view can begin, and a rank that has reached none may never reach one.
TEST(ViewChange, WhoDiedBeforeTheFirstBoundaryIsLeftOutAfterIt) {
  ViewWorld world(4, 3);
  world.max_delay = 100us;  // less than a step
  world.at(Time{1s}, [&] {
    for (std::uint32_t r = 0; r < 4; ++r) ASSERT_EQ(world.node(r).reached, 0U) << r;
    world.kill(Rank{0});
  });
  world.at(Time{1s + 500us}, [&] {
    for (std::uint32_t r = 1; r < 4; ++r) EXPECT_FALSE(world.node(r).machine->engaged()) << r;
  });
  world.run(Time{3s});
  for (std::uint32_t r = 1; r < 4; ++r) {
    ASSERT_EQ(world.node(r).state, State::installed) << r;
    EXPECT_GE(world.node(r).view->step, 1U);
    EXPECT_FALSE(world.node(r).view->members.contains(Rank{0}));
  }
}

TEST(ViewChange, ALivingMembersSlotIsNotGivenAway) {
  ViewWorld world(4, 4);
  world.at(Time{2s}, [&] { wantEverywhere(world, kJoiner); });
  world.run(Time{4s});
  for (std::uint32_t r = 0; r < 4; ++r) EXPECT_FALSE(world.node(r).machine->engaged()) << r;
  // It waits for its turn: the slot is free when its process has died.
  world.kill(Rank{3});
  world.run(Time{6s});
  for (std::uint32_t r = 0; r < 3; ++r) {
    ASSERT_EQ(world.node(r).state, State::installed) << r;
    EXPECT_EQ(world.node(r).view->joiners, std::vector<Joiner>{kJoiner});
  }
}

TEST(ViewChange, OneThatIsSilentIsLeftOutAfterPatienceAndToldSo) {
  ViewWorld world(4, 5);
  world.at(Time{2s}, [&] { world.freeze(Rank{1}, 3s); });
  world.at(Time{2s}, [&] { world.kill(Rank{3}); });
  world.run(Time{2s + 500ms});
  EXPECT_EQ(world.node(0).state, State::held);  // it promised, and waits for rank 1's promise
  world.run(Time{7s});
  EXPECT_EQ(world.node(0).state, State::installed);
  EXPECT_EQ(world.node(2).state, State::installed);
  EXPECT_EQ(world.node(1).state, State::expelled);
  EXPECT_EQ(world.node(1).view, world.node(0).view);
}

// Two processes in one slot would both call themselves that rank.
TEST(ViewChange, WhoseSlotWentToAnotherProcessIsExpelledWhenItReturns) {
  ViewWorld world(4, 5);
  const Joiner successor{Rank{1}, "127.0.0.1:4000 00000000deadbeef"};
  world.at(Time{2s}, [&] { world.freeze(Rank{1}, 3s); });
  world.at(Time{2s}, [&] { world.kill(Rank{3}); });
  world.at(Time{2s}, [&] { wantEverywhere(world, successor); });
  world.run(Time{3s + 500ms});  // one patience, not a second one for its answer to the proposal
  ASSERT_EQ(world.node(0).state, State::installed);
  ASSERT_EQ(world.node(0).view->joiners, std::vector<Joiner>{successor});
  world.run(Time{7s});
  EXPECT_EQ(world.node(2).state, State::installed);
  EXPECT_EQ(world.node(1).state, State::expelled);
}

TEST(ViewChange, OneThatPromisedAndFellSilentIsInTheViewWhenItReturns) {
  ViewWorld world(4, 6);
  world.at(Time{2s}, [&] { world.kill(Rank{3}); });
  // Long enough for a promise, too short for the proposal.
  bool frozen = false;
  world.onceEngaged(Rank{1}, [&] {
    frozen = true;
    world.freeze(Rank{1}, 3s);
  });
  world.run(Time{8s});
  ASSERT_TRUE(frozen);
  EXPECT_EQ(world.node(0).state, State::installed);
  EXPECT_EQ(world.node(1).state, State::installed);
  EXPECT_EQ(world.node(1).view, world.node(0).view);
}

TEST(ViewChange, TheNextOneTakesOverWhenTheCoordinatorDies) {
  ViewWorld world(4, 7);
  world.at(Time{2s}, [&] { world.kill(Rank{3}); });
  bool killed = false;
  world.onceEngaged(Rank{1}, [&] {
    killed = true;
    world.kill(Rank{0});
  });
  world.run(Time{6s});
  ASSERT_TRUE(killed);
  EXPECT_EQ(world.node(1).state, State::installed);
  EXPECT_EQ(world.node(2).state, State::installed);
  EXPECT_EQ(world.node(1).view, world.node(2).view);
}

ViewChange::Config memberOf(std::uint32_t n, Rank me) {
  ViewChange::Config config;
  config.me = me;
  config.members = ContributorSet::firstN(n);
  config.patience = 1s;
  return config;
}

TEST(ViewChange, WithoutAQuorumTheWaitEnds) {
  ViewChange machine(memberOf(4, Rank{0}));
  const Time start{5s};
  for (std::uint32_t r = 1; r < 4; ++r) machine.onGone(start, Rank{r}, ViewChange::Gone::away, 7);
  machine.tick(machine.nextDeadline(), 7);
  ASSERT_TRUE(machine.engaged());
  machine.takeEffects();
  machine.onBoundary(start, 8);
  Time now = start;
  view::Effects effects;
  while (effects.empty() && now < start + 10s) {
    now = machine.nextDeadline();
    machine.tick(now, 8);
    effects = machine.takeEffects();
  }
  ASSERT_EQ(effects.size(), 1U);
  const auto* undecided = std::get_if<view::Undecided>(&effects[0]);
  ASSERT_NE(undecided, nullptr);
  EXPECT_EQ(undecided->silent.count(), 3U);
  EXPECT_LE(now, start + 5s);
}

constexpr std::uint64_t kFirst = 1ULL << 16;  // the first ballot of rank 0; of rank 1: one more

// It was frozen while the others left the view that it had voted for: nobody is left there to tell
// it what they decided.
TEST(ViewChange, WhoFindsOnlyThoseWhoWentOnIsExpelled) {
  ViewChange machine(memberOf(3, Rank{1}));
  const Time start{5s};
  machine.control(start, Rank{0}, {BallotStage::prepare, kFirst, 0, 0, {}}, 0);
  machine.takeEffects();
  machine.onGone(start, Rank{0}, ViewChange::Gone::ahead, 0);
  ASSERT_TRUE(machine.asks());
  ASSERT_NE(machine.nextDeadline(), kNever);
  machine.tick(machine.nextDeadline(), 1);  // a ballot of its own, which rank 2 does not answer
  machine.onBoundary(start, 1);
  for (const auto& effect : machine.takeEffects()) {
    EXPECT_TRUE(std::holds_alternative<view::SendControl>(effect)) << "rank 2 may know";
  }
  machine.onGone(start, Rank{2}, ViewChange::Gone::ahead, 1);
  const auto effects = machine.takeEffects();
  ASSERT_EQ(effects.size(), 1U);
  const auto* expelled = std::get_if<view::Expelled>(&effects[0]);
  ASSERT_NE(expelled, nullptr);
  EXPECT_EQ(expelled->next.members.ranks(), (std::vector<Rank>{Rank{0}, Rank{2}}));
}

// What the machine sends in this stage, to the lowest rank.
std::optional<msg::Ballot> sent(ViewChange& machine, BallotStage stage) {
  for (const auto& effect : machine.takeEffects()) {
    const auto* send = std::get_if<view::SendControl>(&effect);
    if (send != nullptr && send->ballot.stage == stage) return send->ballot;
  }
  return std::nullopt;
}

TEST(ViewChange, WhoPromisedAndDiedIsNotProposed) {
  ViewChange::Config config;
  config.me = Rank{0};
  config.members = ContributorSet::firstN(4);
  ViewChange machine(config);
  const Time start{5s};
  const Joiner successor{Rank{2}, "127.0.0.1:4000 00000000deadbeef"};
  machine.want(start, successor);
  machine.onGone(start, Rank{3}, ViewChange::Gone::dead, 7);
  machine.tick(machine.nextDeadline(), 7);
  machine.control(start, Rank{2}, {BallotStage::promise, kFirst, 7, 0, {}}, 7);
  machine.onGone(start, Rank{2}, ViewChange::Gone::dead, 7);
  machine.control(start, Rank{1}, {BallotStage::promise, kFirst, 7, 0, {}}, 7);
  const auto proposal = sent(machine, BallotStage::propose);
  ASSERT_TRUE(proposal);
  EXPECT_EQ(proposal->next->members, ContributorSet::firstN(3));
  EXPECT_EQ(proposal->next->joiners, std::vector<Joiner>{successor});
}

// Its PREPARE may be lost: what is for a member that has not joined yet is not sent.
TEST(ViewChange, WhoAcceptsAProposalGivesItsOlderBallotUp) {
  ViewChange::Config config;
  config.me = Rank{0};
  config.members = ContributorSet::firstN(4);
  ViewChange machine(config);
  const Time start{5s};
  machine.onGone(start, Rank{3}, ViewChange::Gone::dead, 7);
  machine.tick(machine.nextDeadline(), 7);
  ASSERT_TRUE(sent(machine, BallotStage::prepare));
  const NextView next{8, ContributorSet::firstN(3), {}};
  machine.control(start, Rank{1}, {BallotStage::propose, kFirst + 1, 0, 0, next}, 7);
  ASSERT_TRUE(sent(machine, BallotStage::accept));
  for (const Rank from : {Rank{1}, Rank{2}}) {
    machine.control(start, from, {BallotStage::promise, kFirst, 7, 0, {}}, 7);
  }
  EXPECT_FALSE(sent(machine, BallotStage::propose));
  machine.control(start, Rank{2}, {BallotStage::prepare, kFirst + 2, 0, 0, {}}, 7);
  const auto promise = sent(machine, BallotStage::promise);
  ASSERT_TRUE(promise);
  EXPECT_EQ(promise->accepted, kFirst + 1);
}

// Machines whose messages arrive when the test says so, or never.
class Post {
 public:
  explicit Post(std::uint32_t n) {
    for (std::uint32_t r = 0; r < n; ++r) {
      ViewChange::Config config;
      config.me = Rank{r};
      config.members = ContributorSet::firstN(n);
      config.quorum = Quorum::majority;
      machines_.emplace_back(config);
    }
  }
  // The next timer of that rank fires.
  void tick(std::uint32_t rank) {
    machines_[rank].tick(machines_[rank].nextDeadline(), 7);
    collect(rank);
  }
  void ballot(std::uint32_t rank, std::uint32_t without) {
    machines_[rank].onGone(kNow, Rank{without}, ViewChange::Gone::away, 7);
    tick(rank);
  }
  // The oldest message of that stage from one to the other.
  void deliver(BallotStage stage, std::uint32_t from, std::uint32_t to) {
    auto& letters = letters_[{from, to}];
    const auto it = std::find_if(letters.begin(), letters.end(),
                                 [&](const auto& ballot) { return ballot.stage == stage; });
    ASSERT_NE(it, letters.end()) << from << " to " << to;
    const msg::Ballot ballot = *it;
    letters.erase(it);
    machines_[to].control(kNow, Rank{from}, ballot, 7);
    collect(to);
  }
  // Both hear that stage from `rank`, and it hears their answers.
  void ask(BallotStage stage, BallotStage answer, std::uint32_t rank, std::array<int, 2> others) {
    for (const auto other : others) deliver(stage, rank, static_cast<std::uint32_t>(other));
    for (const auto other : others) deliver(answer, static_cast<std::uint32_t>(other), rank);
  }
  const std::optional<NextView>& decided(std::uint32_t rank) { return machines_[rank].decided(); }

 private:
  static constexpr Time kNow{5s};
  void collect(std::uint32_t from) {
    for (const auto& effect : machines_[from].takeEffects()) {
      const auto* send = std::get_if<view::SendControl>(&effect);
      if (send != nullptr) letters_[{from, send->to.value}].push_back(send->ballot);
    }
  }
  std::vector<ViewChange> machines_;
  std::map<std::pair<std::uint32_t, std::uint32_t>, std::vector<msg::Ballot>> letters_;
};

TEST(ViewChange, ALostMessageAndLateOnesNeverSplitTheView) {
  using Stage = BallotStage;
  Post post(5);
  post.ballot(0, 1);  // it hears the promises of 3 and 4 only later
  post.deliver(Stage::prepare, 0, 3);
  post.deliver(Stage::prepare, 0, 4);
  post.ballot(1, 2);  // nobody hears its proposal
  post.ask(Stage::prepare, Stage::promise, 1, {3, 4});
  post.tick(1);
  post.ballot(2, 1);  // 0 never hears of it until it is to accept
  post.ask(Stage::prepare, Stage::promise, 2, {3, 4});
  post.tick(2);
  post.ask(Stage::propose, Stage::accept, 2, {0, 3});
  post.tick(2);
  ASSERT_TRUE(post.decided(2));
  post.deliver(Stage::promise, 3, 0);
  post.deliver(Stage::promise, 4, 0);
  post.tick(0);
  post.tick(4);  // 2 and 3 are silent
  post.ask(Stage::prepare, Stage::promise, 4, {0, 1});
  post.tick(4);
  post.ask(Stage::propose, Stage::accept, 4, {0, 1});
  post.tick(4);
  ASSERT_TRUE(post.decided(4));
  EXPECT_EQ(post.decided(4), post.decided(2));
}

TEST(ViewChange, AtTheEndOfAJobNobodyWaitsForThoseWhoLeft) {
  ViewChange::Config config;
  config.me = Rank{0};
  config.members = ContributorSet::firstN(3);
  ViewChange machine(config);
  const Time start{5s};
  machine.onGone(start, Rank{1}, ViewChange::Gone::left, 7);
  EXPECT_EQ(machine.nextDeadline(), kNever);  // no reason for a ballot
  machine.onGone(start, Rank{2}, ViewChange::Gone::dead, 7);
  machine.tick(machine.nextDeadline(), 7);
  ASSERT_TRUE(machine.decided());  // its vote alone is the quorum
  EXPECT_EQ(machine.decided()->members.count(), 1U);
}

TEST(ViewChange, ALoneSurvivorOfCrashesDecidesAlone) {
  ViewWorld world(8, 8);
  for (std::uint32_t r = 1; r < 8; ++r) {
    world.at(Time{2s + r * 1ms}, [&world, r] { world.kill(Rank{r}); });
  }
  world.run(Time{6s});
  ASSERT_EQ(world.node(0).state, State::installed);
  EXPECT_TRUE(world.node(0).view->members.contains(Rank{0}));
}

// Many worlds with random deaths, freezes and joiners. What must hold in all of them: one view per
// world; who installs it does so at its boundary; who was neither dead nor frozen ends up in it.
void search(std::uint64_t seed) {
  std::mt19937_64 random(seed);
  const auto n = static_cast<std::uint32_t>(2 + random() % 5);
  ViewWorld world(n, seed);
  world.max_delay = std::chrono::microseconds(200 << random() % 10);
  std::vector<bool> healthy(n, true);
  const auto moment = [&] { return Time{2s} + std::chrono::microseconds(random() % 600'000); };
  const auto faults = random() % 4;
  world.at(moment(), [&] { world.kill(Rank{n - 1}); });
  healthy[n - 1] = false;
  for (std::uint64_t i = 0; i < faults; ++i) {
    const Rank rank{static_cast<std::uint32_t>(random() % n)};
    healthy[rank.value] = false;
    if (random() % 2 == 0) {
      world.at(moment(), [&world, rank] { world.kill(rank); });
    } else {
      const auto term = std::chrono::milliseconds(random() % 4000);
      world.at(moment(), [&world, rank, term] { world.freeze(rank, term); });
    }
  }
  if (random() % 2 == 0) {
    const Joiner joiner{Rank{n - 1}, "record " + std::to_string(seed)};
    for (std::uint32_t r = 0; r < n; ++r) {
      world.at(moment(), [&world, r, joiner] { world.want(Rank{r}, joiner); });
    }
  }
  world.run(Time{60s});

  std::optional<NextView> view;
  const bool most_healthy =
      std::count(healthy.begin(), healthy.end(), true) * 2 > static_cast<std::ptrdiff_t>(n);
  for (std::uint32_t r = 0; r < n; ++r) {
    const auto& node = world.node(r);
    if (node.state == State::dead) continue;
    const std::string where = "seed " + std::to_string(seed) + " rank " + std::to_string(r);
    ASSERT_NE(node.state, State::training) << where;
    ASSERT_NE(node.state, State::held) << where;
    if (node.state != State::undecided) {
      if (!view) view = node.view;
      ASSERT_EQ(node.view, view) << where << ": " << describe(*node.view) << " / "
                                 << describe(*view);
    }
    if (node.state == State::installed) {
      ASSERT_EQ(node.reached, view->step) << where;
      ASSERT_TRUE(view->members.contains(Rank{r})) << where;
    }
    if (healthy[r] && most_healthy) {
      ASSERT_EQ(node.state, State::installed) << where;
    }
  }
}

std::uint64_t fromEnvironment(const char* name, std::uint64_t otherwise) {
  const char* text = std::getenv(name);
  return text != nullptr ? std::strtoull(text, nullptr, 10) : otherwise;
}

TEST(ViewChange, RandomFaultsNeverSplitTheView) {
  const auto first = fromEnvironment("PAPILIO_SIM_FIRST", 1);
  const auto rounds = fromEnvironment("PAPILIO_SIM_ROUNDS", 5000);
  for (auto seed = first; seed < first + rounds && !testing::Test::HasFatalFailure(); ++seed) {
    search(seed);
  }
}

}  // namespace
}  // namespace papilio::fault
