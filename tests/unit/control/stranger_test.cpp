// Whoever comes to the port without being one of us is counted and dropped.
#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <list>
#include <random>

#include "control/planes.hpp"
#include "core/control_message.hpp"

namespace papilio::control::testing {
namespace {

std::vector<std::byte> noise(std::size_t size, unsigned seed) {
  std::mt19937 random(seed);
  std::vector<std::byte> out(size);
  for (auto& byte : out) byte = static_cast<std::byte>(random());
  return out;
}

// After whatever happened, two honest peers still find each other.
void expectStillWorks(Plane& plane, std::uint64_t other_id) {
  Plane other(other_id);
  plane.connect(0, other);
  other.connect(0, plane);
  ASSERT_TRUE(pump({&plane, &other}, [&] { return plane.seen.ups.size() == 1; }));
  other.send(0, "hello");
  ASSERT_TRUE(pump({&plane, &other}, [&] { return plane.seen.frames.size() == 1; }));
}

TEST(Stranger, GarbageOfManySizes) {
  Plane plane(5);
  const std::size_t sizes[] = {5, 6, 40, 100, 4096, 70'000, 1 << 20};
  std::uint64_t expected = 0;
  for (const auto size : sizes) {
    for (unsigned seed = 0; seed < 5; ++seed) {
      Stranger stranger(plane.port());
      auto bytes = noise(size, seed);
      bytes[1] |= std::byte{0x80};  // no version of TLS, whatever the length says
      stranger.send(bytes);
      ++expected;
      ASSERT_TRUE(pump({&plane}, [&] { return stranger.closed(); }));
    }
  }
  EXPECT_EQ(plane.plane->counters().rejected_garbage, expected);
  expectStillWorks(plane, 6);
}

TEST(Stranger, FramesOfTheRightFormOutOfOrder) {
  Plane plane(5);
  for (const auto kind : {Kind::hello, Kind::data, Kind::ping, Kind::stream, Kind::secured}) {
    Stranger stranger(plane.port());
    stranger.authenticate(plane);
    stranger.send(kind, noise(40, 1));
    ASSERT_TRUE(pump({&plane}, [&] { return stranger.closed(); }));
  }
  EXPECT_EQ(plane.plane->counters().rejected_garbage, 5u);
  expectStillWorks(plane, 6);
}

TEST(Stranger, AnOversizedFrameIsNotWaitedFor) {
  Plane plane(5);
  Stranger stranger(plane.port());
  stranger.send(bytesOf("\x16\x03\x01\xff\xff"));
  ASSERT_TRUE(pump({&plane}, [&] { return stranger.closed(); }));
  EXPECT_EQ(plane.plane->counters().rejected_garbage, 1u);
}

TEST(Stranger, HalfAHandshakeTimesOut) {
  Plane plane(5, "job secret", [](Config& config) { config.handshake_timeout = 300ms; });
  Stranger silent(plane.port());
  Stranger slow(plane.port());
  slow.send(bytesOf("\x16\x03\x01\x01\x01 less than half of a record"));
  Stranger greeted(plane.port());
  greeted.authenticate(plane);
  ASSERT_TRUE(pump({&plane}, [&] { return silent.closed() && slow.closed() && greeted.closed(); }));
  EXPECT_EQ(plane.plane->counters().rejected_timeout, 3u);
  EXPECT_EQ(plane.plane->counters().rejected_garbage, 0u);
  expectStillWorks(plane, 6);
}

TEST(Stranger, AWrongSecretIsSaidToTheUserAndCounted) {
  Plane dialer(1, "this secret");
  Plane listener(2, "that secret");
  dialer.connect(0, listener);
  listener.connect(0, dialer, 300ms);
  ASSERT_TRUE(pump({&dialer, &listener},
                   [&] { return !dialer.seen.downs.empty() && !listener.seen.downs.empty(); }));
  EXPECT_EQ(dialer.seen.downs[0].cause, DownCause::rejected);
  EXPECT_NE(dialer.seen.downs[0].detail.find("PAPILIO_SECRET"), std::string::npos);
  EXPECT_EQ(listener.seen.downs[0].cause, DownCause::unreachable);
  EXPECT_GE(
      listener.plane->counters().rejected_secret + listener.plane->counters().rejected_garbage, 1u);
  EXPECT_TRUE(dialer.seen.ups.empty());
  EXPECT_TRUE(listener.seen.ups.empty());
}

TEST(Stranger, BothEndsOfDifferentReleasesAreToldWhichToInstall) {
  const auto running = [](const char* versions) {
    return [=](Config& config) { config.self.versions = versions; };
  };
  Plane older(1, "job secret", running("papilio 0.1.0 torch 2.14.1 \x1b[2J"));
  Plane newer(2, "job secret", running("papilio 0.2.0 torch 2.14.1"));
  older.connect(0, newer);
  newer.connect(0, older);
  ASSERT_TRUE(pump({&older, &newer},
                   [&] { return !older.seen.downs.empty() && !newer.seen.downs.empty(); }));
  for (const Plane* side : {&older, &newer}) {
    EXPECT_TRUE(side->seen.ups.empty());
    EXPECT_EQ(side->seen.downs[0].cause, DownCause::rejected);
    EXPECT_TRUE(side->seen.downs[0].detail.ends_with("papilio 0.2.0, on all ranks"));
  }
  EXPECT_TRUE(newer.seen.downs[0].detail.starts_with("it runs papilio 0.1.0, but this rank"));
}

// Somebody listened to a handshake and plays the dialer's part again.
TEST(Stranger, AReplayedHelloDoesNotOpen) {
  Plane plane(5);
  Stranger first(plane.port());
  Stranger replay(plane.port());
  replay.send(first.authenticate(plane));
  ASSERT_TRUE(pump({&plane}, [&] { return replay.closed(); }));
  EXPECT_EQ(plane.plane->counters().rejected_garbage, 1u);
  EXPECT_FALSE(first.closed());
}

TEST(Stranger, ASecondConnectionOfAConnectedProcessIsRefused) {
  Plane a(1), b(2);
  join(a, b);
  Stranger twin(b.port());
  twin.authenticate(b);
  PeerHello hello;
  hello.process = ProcessId{1};
  twin.send(Kind::hello, encodeHello(hello));
  ASSERT_TRUE(pump({&a, &b}, [&] { return twin.closed(); }));
  EXPECT_EQ(b.plane->counters().rejected_duplicate, 1u);
  a.send(0, "still here");
  ASSERT_TRUE(pump({&a, &b}, [&] { return b.seen.frames.size() == 1; }));
  EXPECT_TRUE(b.seen.downs.empty());
}

// Silent connections cost a bounded number of descriptors, do not keep real peers out, and are gone
// in the end.
TEST(Stranger, ACrowdOfSilentOnes) {
  const auto before = openDescriptors();
  {
    Plane plane(5, "job secret", [](Config& config) { config.handshake_timeout = 400ms; });
    const auto own = openDescriptors();
    std::list<Stranger> crowd;
    for (int i = 0; i < 300; ++i) {
      crowd.emplace_back(plane.port());
      plane.wait(0ms);
      EXPECT_LE(openDescriptors(), own + crowd.size() + 66);
    }
    expectStillWorks(plane, 6);
    ASSERT_TRUE(pump({&plane}, [&] {
      return std::all_of(crowd.begin(), crowd.end(), [](Stranger& s) { return s.closed(); });
    }));
    EXPECT_EQ(plane.plane->counters().rejected_timeout, 300u);
    EXPECT_FALSE(plane.log.empty());
  }
  EXPECT_EQ(openDescriptors(), before);
}

TEST(Stranger, AMemberCannotOpenAStreamInAnotherOnesName) {
  Plane a(1), b(2);
  join(a, b);
  Stranger third(b.port());
  third.authenticate(b);
  const std::array<std::uint64_t, 2> process_and_key{1, engine::kTransportStream};
  third.send(Kind::stream, std::as_bytes(std::span(process_and_key)));
  ASSERT_TRUE(pump({&b}, [&] { return third.closed(); }));
  EXPECT_TRUE(b.seen.streams.empty());
}

TEST(Stranger, AnEncryptingProcessOpensNoUcxRouteForACaller) {
  Plane plane(5, "job secret", [](Config& config) { config.encrypted = true; });
  Stranger caller(plane.port());
  caller.authenticate(plane);
  PeerHello hello;
  hello.host_id = "elsewhere";
  caller.send(Kind::hello, encodeHello(hello));
  ASSERT_TRUE(pump({&plane}, [&] { return caller.closed(); }));
  EXPECT_EQ(plane.seen.routes, 0);
}

// Known by the secret, bad manners afterwards.
TEST(Stranger, APeerThatBreaksTheRulesLater) {
  for (const int breach : {0, 1, 2}) {
    Plane plane(5);
    Plane shadow(4);  // only lends its record
    Stranger peer(plane.port());
    plane.connect(0, shadow);
    peer.authenticate(plane);
    PeerHello hello;
    hello.process = ProcessId{4};
    peer.send(Kind::hello, encodeHello(hello));
    ASSERT_TRUE(pump({&plane}, [&] { return plane.seen.ups.size() == 1; }));
    if (breach == 0) peer.send(Kind::data, std::vector<std::byte>(kMaxControlBytes + 1));
    if (breach == 1) peer.send(Kind::hello, encodeHello(hello));
    if (breach == 2) peer.send(noise(100'000, 1));
    ASSERT_TRUE(pump({&plane}, [&] { return plane.seen.downs.size() == 1; }));
    EXPECT_EQ(plane.seen.downs[0].cause, DownCause::connection_reset);
    EXPECT_EQ(plane.plane->counters().rejected_garbage, 1u);
    EXPECT_TRUE(plane.seen.frames.empty());
  }
}

}  // namespace
}  // namespace papilio::control::testing
