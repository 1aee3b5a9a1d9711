// Several ways to a peer, some of which lead nowhere, and calls from both sides.
#include <gtest/gtest.h>

#include <list>

#include "control/planes.hpp"
#include "control/record.hpp"

namespace papilio::control::testing {
namespace {

void callAtOnce(Config& config) { config.call_back_after = Duration::zero(); }

// A record of the plane that leads to a port that nobody listens on.
std::string misleading(const Plane& plane) {
  auto record = parseRecord(plane.record());
  const Plane gone(99);
  record.endpoints = parseRecord(gone.record()).endpoints;
  return formatRecord(record);
}

TEST(SlowWays, TheNextOneIsTriedWhenOneLeadsNowhere) {
  Plane a(1);
  Plane b(2, "job secret", [](Config& config) { config.addresses = {"127.0.0.9", "127.0.0.1"}; });
  join(a, b);
  EXPECT_EQ(a.seen.ups[0].second.address, "127.0.0.1:" + std::to_string(b.port()));
}

TEST(SlowWays, AnnouncedAddressesComeFirst) {
  Plane a(1);
  const auto port = std::to_string(a.port());
  Plane b(2, "job secret", [&](Config& config) { config.announce = "127.0.0.1:" + port; });
  const auto own = placesIn(b.record());
  EXPECT_TRUE(own.starts_with("127.0.0.1:" + port + ", 127.0.0.1:")) << own;
  join(a, b);  // the first one is its own listener: another process
}

TEST(SlowWays, OnlyOneSideCanBeCalled) {
  Plane lower(1);
  Plane higher(2, "job secret", [](Config& config) { config.call_back_after = 50ms; });
  lower.plane->connect(PeerId{0}, misleading(higher), kPatience);
  higher.connect(0, lower);
  ASSERT_TRUE(
      pump({&lower, &higher}, [&] { return !lower.seen.ups.empty() && !higher.seen.ups.empty(); }));
  lower.send(0, "there");
  higher.send(0, "and back");
  ASSERT_TRUE(pump({&lower, &higher},
                   [&] { return !lower.seen.frames.empty() && !higher.seen.frames.empty(); }));
  EXPECT_TRUE(lower.seen.downs.empty() && higher.seen.downs.empty());
}

TEST(SlowWays, BothCallAtTheSameTime) {
  for (int i = 0; i < 100; ++i) {
    Plane a(1, "job secret", callAtOnce);
    Plane b(2, "job secret", callAtOnce);
    join(a, b);
    for (int more = 0; more < 20; ++more) {
      a.wait(0ms);
      b.wait(0ms);
    }
    ASSERT_TRUE(a.send(0, "x") && b.send(0, "y"));
    ASSERT_TRUE(pump({&a, &b}, [&] { return !a.seen.frames.empty() && !b.seen.frames.empty(); }));
    ASSERT_TRUE(a.seen.downs.empty() && b.seen.downs.empty()) << i;
    ASSERT_EQ(a.seen.ups.size() + b.seen.ups.size(), 2u);
  }
}

TEST(SlowWays, NoneLeadsThere) {
  const auto hasty = [](Config& config) {
    config.reach_time = 300ms;
    config.call_back_after = 100ms;
  };
  Plane lower(1, "job secret", hasty);
  Plane higher(2, "job secret", hasty);
  const auto to_higher = misleading(higher);
  const auto to_lower = misleading(lower);
  lower.plane->connect(PeerId{0}, to_higher, kPatience);
  higher.plane->connect(PeerId{0}, to_lower, kPatience);
  ASSERT_TRUE(pump(
      {&lower, &higher}, [&] { return !lower.seen.downs.empty() && !higher.seen.downs.empty(); },
      5s));
  EXPECT_EQ(lower.seen.downs[0].cause, DownCause::unreachable);
  EXPECT_EQ(lower.seen.downs[0].detail, placesIn(to_higher) + " (Connection refused)");
  EXPECT_EQ(higher.seen.downs[0].detail, placesIn(to_lower) + " (Connection refused)");
}

// Its system takes the call: the process may be stopped, and the way is fine.
TEST(SlowWays, APeerThatIsOnlySilentIsNotUnreachable) {
  Plane lower(1, "job secret", [](Config& config) {
    config.reach_time = 2s;  // longer than the pause between two calls
    config.handshake_timeout = 50ms;
  });
  Plane stopped(2);
  lower.connect(0, stopped);
  EXPECT_FALSE(pump({&lower}, [&] { return !lower.seen.downs.empty(); }, 3s));
  stopped.connect(0, lower);
  EXPECT_TRUE(pump({&lower, &stopped}, [&] { return !lower.seen.ups.empty(); }));
}

TEST(SlowWays, AHandshakeThatOutlastsItsLimitOnBothSidesSucceedsInTheEnd) {
  const auto hasty = [](Config& config) { config.handshake_timeout = 100ms; };
  Plane lower(1, "job secret", hasty);
  Plane higher(2, "job secret", hasty);
  lower.connect(0, higher);
  const auto is_up = [&] { return !lower.seen.ups.empty(); };
  // Only one of them runs at a time, as on an overloaded processor.
  for (int turn = 0; turn < 60 && !is_up(); ++turn)
    pump({turn % 2 == 0 ? &lower : &higher}, is_up, 250ms);
  EXPECT_TRUE(is_up());
}

TEST(SlowWays, FourCallsAreUnderWayAndQueuedPeersAreNotUnreachable) {
  Plane caller(1, "job secret", [](Config& config) {
    config.turn_time = config.handshake_timeout = 1h;
    config.reach_time = 400ms;
  });
  std::list<Plane> peers;
  std::vector<Plane*> planes{&caller};
  for (std::uint32_t id = 0; id < 10; ++id) planes.push_back(&peers.emplace_back(id + 2));
  const auto before = openDescriptors();
  for (std::uint32_t id = 0; id < 10; ++id) {
    caller.connect(id, *planes[id + 1]);
    caller.wait(0ms);
  }
  EXPECT_FALSE(pump({&caller}, [&] { return !caller.seen.downs.empty(); }, 800ms));
  EXPECT_EQ(openDescriptors(), before + 4);
  EXPECT_TRUE(pump(planes, [&] { return caller.seen.ups.size() == peers.size(); }));
}

TEST(SlowWays, StoppedPeersDoNotBlockTheCallToAHealthyOne) {
  Plane caller(1, "job secret", [](Config& config) {
    config.turn_time = 50ms;
    config.handshake_timeout = 1h;
  });
  std::list<Plane> peers;
  for (std::uint32_t id = 0; id < 10; ++id) caller.connect(id, peers.emplace_back(id + 2));
  EXPECT_TRUE(pump({&caller, &peers.back()}, [&] { return !caller.seen.ups.empty(); }));
  EXPECT_TRUE(caller.seen.downs.empty());
}

// Opening UCX for one peer can block the thread before it has called the others.
TEST(SlowWays, AStallOfThisProcessDoesNotMakeAPeerUnreachable) {
  Plane stalled(2, "job secret", [](Config& config) {
    config.reach_time = 3s;
    config.call_back_after = 100ms;
  });
  Plane healthy(1);
  stalled.connect(0, healthy);
  const auto decided = [&] { return !stalled.seen.ups.empty() || !stalled.seen.downs.empty(); };
  ASSERT_FALSE(pump({&healthy}, decided, 3200ms));
  ASSERT_TRUE(pump({&stalled, &healthy}, decided));
  EXPECT_TRUE(stalled.seen.downs.empty());
}

TEST(SlowWays, APeerThatHangsUpLateGetsTheWholeTimeAgain) {
  Plane lower(1, "job secret", [](Config& config) { config.reach_time = 3s; });
  Plane overloaded(2);
  lower.connect(0, overloaded);
  const auto gave_up = [&] { return !lower.seen.downs.empty(); };
  ASSERT_FALSE(pump({&lower}, gave_up, 600ms));
  const auto hung_up = std::chrono::steady_clock::now();
  overloaded.plane.reset();
  ASSERT_TRUE(pump({&lower}, gave_up));
  EXPECT_GE(std::chrono::steady_clock::now() - hung_up, 3s);
  EXPECT_EQ(lower.seen.downs[0].cause, DownCause::unreachable);
}

TEST(SlowWays, AWrongSecretIsHeardOnBothSides) {
  Plane a(1, "this secret", callAtOnce);
  Plane b(2, "that secret", callAtOnce);
  a.connect(0, b);
  b.connect(0, a);
  ASSERT_TRUE(pump({&a, &b}, [&] { return !a.seen.downs.empty() && !b.seen.downs.empty(); }));
  for (const auto* side : {&a, &b}) {
    EXPECT_EQ(side->seen.downs[0].cause, DownCause::rejected);
    EXPECT_NE(side->seen.downs[0].detail.find("PAPILIO_SECRET"), std::string::npos);
    EXPECT_EQ(side->seen.downs[0].detail.find("this secret"), std::string::npos);
  }
}

TEST(SlowWays, APortOfTheUsersChoice) {
  std::uint16_t port = 0;
  {
    const Plane probe(1);
    port = probe.port();
  }
  const auto there = [&](Config& config) { config.port = port; };
  Plane a(1, "job secret", there);
  EXPECT_EQ(a.port(), port);
  try {
    const Plane second(2, "job secret", there);
    FAIL();
  } catch (const std::runtime_error& error) {
    const std::string text = error.what();
    EXPECT_NE(text.find("port " + std::to_string(port) + ": Address already in use"),
              std::string::npos)
        << text;
    EXPECT_NE(text.find("PAPILIO_LISTEN"), std::string::npos) << text;
  }
}

TEST(SlowWays, AllAddressesOfTheHost) {
  Plane b(2, "job secret", [](Config& config) {
    config.listen_address = "";
    config.addresses = {"127.0.0.9"};  // all of 127.0.0.0/8 is this host
  });
  Plane a(1);
  join(a, b);
  EXPECT_EQ(b.seen.ups[0].second.address, "127.0.0.1:" + std::to_string(a.port()));
}

}  // namespace
}  // namespace papilio::control::testing
