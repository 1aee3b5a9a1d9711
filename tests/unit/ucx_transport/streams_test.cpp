// Which pairs get a stream, and what the transport makes of its two ways.
#include "tcp_transport/streams.hpp"

#include <gtest/gtest.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <cstdlib>
#include <cstring>
#include <random>
#include <set>

#include "engine/own_sockets.hpp"
#include "ucx_transport/nodes.hpp"

namespace papilio::ucx::testing {
namespace {

using engine::kWorthHolding;

constexpr std::size_t kChunk = 256 * 1024;
constexpr PeerId kPeer{0};

std::set<int> connections() {
  std::set<int> out;
  for (int fd = 0; fd < 1000; ++fd) {
    sockaddr_storage peer{};
    socklen_t size = sizeof peer;
    const bool connected = getpeername(fd, reinterpret_cast<sockaddr*>(&peer), &size) == 0;
    if (connected && peer.ss_family == AF_INET) out.insert(fd);
  }
  return out;
}

Config overLoopback(std::uint64_t process) {
  Config out;
  out.self = ProcessId{process};
  out.net_devices = "lo";
  return out;
}

struct Two {
  Node a, b;
  SendToken next = 0;
  std::set<int> of_ucx;

  explicit Two(Config first = overLoopback(1), Config second = overLoopback(2))
      : a(std::move(first)), b(std::move(second)) {
    a.connect(0, b);
    b.connect(0, a);
    pass(a, b, 10);
    pass(b, a, 10);
    of_ucx = connections();
  }

  // True: it went over a stream.
  bool pass(Node& from, Node& to, std::size_t bytes) {
    const double before = from.stat("bytes.stream.sent");
    const Bytes payload = pattern(bytes, ++next);
    to.seen.messages.clear();
    EXPECT_TRUE(from.send(0, Bytes(64), payload, next));
    EXPECT_TRUE(pump({&a, &b}, [&] { return !to.seen.messages.empty(); }));
    EXPECT_TRUE(to.seen.messages.at(0).payload == payload);
    return from.stat("bytes.stream.sent") > before;
  }

  // Each of these gives the stream and its answer a turn.
  bool getStream(Node& from, Node& to) {
    pass(from, to, kWorthHolding);
    for (int i = 0; i < 20; ++i) {
      if (pass(from, to, 10) + pass(to, from, 10) == 2) return true;
    }
    return false;
  }

  void breakAll(bool streams) {
    std::vector<int> chosen;
    for (const int fd : connections()) {
      if (of_ucx.contains(fd) != streams) chosen.push_back(fd);
    }
    ASSERT_GE(chosen.size(), 2u) << "both ends";
    for (const int fd : chosen) shutdown(fd, SHUT_RDWR);
  }
};

TEST(Streams, ALargePayloadBringsOneWhoeverSendsIt) {
  for (const bool first : {true, false}) {
    Two two;
    for (int i = 0; i < 10; ++i) EXPECT_FALSE(two.pass(two.a, two.b, kWorthHolding - 1));
    EXPECT_EQ(connections(), two.of_ucx);
    EXPECT_TRUE(first ? two.getStream(two.a, two.b) : two.getStream(two.b, two.a));
    EXPECT_EQ(connections().size(), two.of_ucx.size() + 2);
    for (const int fd : connections()) {
      EXPECT_TRUE(engine::isOwnSocket(fd));
      EXPECT_EQ(fcntl(fd, F_GETFD), FD_CLOEXEC);
      for (const int name : {TCP_NODELAY, 45 /* how soon a lost packet is sent again */}) {
        EXPECT_EQ(engine::tcpOption(fd, name), engine::tcpOption(*two.of_ucx.begin(), name));
      }
    }
    EXPECT_EQ(two.a.transport->transportName(kPeer), "ucx tcp/lo");
    EXPECT_EQ(two.a.stat("bytes.ucx.sent"), two.b.stat("bytes.ucx.received"));
  }
}

TEST(Streams, NoneWhereTheUserHasSetUcxsTcp) {
  for (const auto& [name, value] :
       {std::pair{"PAPILIO_UCX_TLS", "tcp"}, {"PAPILIO_UCX_TCP_MAX_IOV", "8"}}) {
    setenv(name, value, 1);
    Two two;
    unsetenv(name);
    EXPECT_FALSE(two.getStream(two.a, two.b)) << name;
  }
}

TEST(Streams, APeerThatWantsNoneCostsNothing) {
  // The variable turns streams off only where it names more than RDMA cards.
  Config with_streams = overLoopback(1);
  with_streams.rdma.host.only_cards_chosen = true;
  setenv("PAPILIO_UCX_NET_DEVICES", "lo", 1);
  Two two(with_streams, overLoopback(2));
  unsetenv("PAPILIO_UCX_NET_DEVICES");
  EXPECT_FALSE(two.getStream(two.a, two.b));
  EXPECT_EQ(connections(), two.of_ucx);
  EXPECT_TRUE(two.a.seen.errors.empty());
}

TEST(Streams, WhatGoesOneWayIsLentAllAlong) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  const std::uint64_t answers = two.a.seen.received;
  for (int i = 0; i < 40; ++i) two.pass(two.a, two.b, kChunk);
  EXPECT_EQ(two.a.stat("bytes.stream.lent"), 40 * kChunk);
  EXPECT_EQ(two.a.seen.received, answers);
  two.pass(two.b, two.a, 0);
  EXPECT_TRUE(two.a.seen.queued.empty());
}

// The receiver's acknowledgement of some bytes must not make the sender's kernel drop the rest.
TEST(Streams, WhatTheKernelHasOfASenderThatHasEndedArrives) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  for (const int fd : connections()) {
    const int much = 4 << 20, little = 100'000;
    setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &much, sizeof much);
    setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &little, sizeof little);
  }
  two.b.seen.messages.clear();
  for (unsigned k = 0; k < 12; ++k) two.a.send(0, Bytes(64), pattern(kChunk, k), ++two.next);
  const std::size_t given = 12 - two.a.open();  // fewer where net.core.wmem_max is small
  ASSERT_TRUE(two.a.transport->shutdown(2000));
  two.a.transport.reset();
  ASSERT_TRUE(pump({&two.b}, [&] { return !two.b.seen.errors.empty(); }));
  ASSERT_EQ(two.b.seen.messages.size(), given);
  for (unsigned k = 0; k < given; ++k) {
    EXPECT_TRUE(two.b.seen.messages[k].payload == pattern(kChunk, k)) << k;
  }
}

TEST(Streams, APayloadThatIsHeldStays) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  std::vector<std::pair<std::shared_ptr<const void>, std::span<const std::byte>>> held;
  std::set<const std::byte*> places;
  two.b.seen.on_message = [&] {
    const auto payload = two.b.seen.current;
    places.insert(payload.data());
    if (held.size() < 3) held.emplace_back(two.b.transport->hold(payload), payload);
  };
  const SendToken first = two.next + 1;
  for (int i = 0; i < 10; ++i) two.pass(two.a, two.b, kChunk);
  EXPECT_EQ(places.size(), 4u) << "those that are not held take turns in one";
  two.b.transport->disconnect(kPeer, true);
  two.b.transport->progress();
  for (unsigned k = 0; k < 3; ++k) {
    ASSERT_TRUE(held[k].first);
    EXPECT_TRUE(std::ranges::equal(held[k].second, pattern(kChunk, first + k)));
  }
}

TEST(Streams, ADetourLeadsOverUcxAndTheNextOneBack) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  const auto before = connections();
  for (const bool by_stream : {false, true, false}) {
    ASSERT_TRUE(two.a.transport->detour(kPeer));
    EXPECT_EQ(two.pass(two.a, two.b, kChunk), by_stream);
    EXPECT_TRUE(two.pass(two.b, two.a, kChunk));
  }
  EXPECT_EQ(connections(), before);
}

TEST(Streams, OneThatBreaksIsAnErrorForWhoUsesIt) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  ASSERT_TRUE(two.b.transport->detour(kPeer));
  two.pass(two.a, two.b, kChunk);
  two.breakAll(true);
  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return !two.a.seen.errors.empty(); }));
  EXPECT_FALSE(two.a.seen.delivered.at(two.next));
  EXPECT_FALSE(two.a.send(0, Bytes(64), Bytes(10), ++two.next));
  EXPECT_FALSE(two.pass(two.b, two.a, kChunk));
  EXPECT_TRUE(two.b.seen.errors.empty());
  two.breakAll(false);
  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return !two.b.seen.errors.empty(); }));
  two.a.transport->progress();
  EXPECT_EQ(two.a.seen.errors.size(), 1u);
}

TEST(Streams, OneGoesOnWhenUcxsConnectionBreaks) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  ASSERT_TRUE(two.b.transport->detour(kPeer));
  two.breakAll(false);
  const auto broken = [](const Node& node) {
    return node.transport->transportName(kPeer) == "ucx";
  };
  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return broken(two.a) && broken(two.b); }));
  EXPECT_FALSE(two.a.transport->detour(kPeer));
  EXPECT_TRUE(two.pass(two.a, two.b, kChunk));
  EXPECT_TRUE(two.pass(two.b, two.a, kChunk));
  EXPECT_TRUE(two.a.seen.errors.empty() && two.b.seen.errors.empty());
}

TEST(Streams, ALivePeerThatIsDisconnectedIsStillHeard) {
  Two two;
  ASSERT_TRUE(two.getStream(two.a, two.b));
  two.a.transport->disconnect(kPeer, false);
  EXPECT_FALSE(two.a.send(0, Bytes(64), Bytes(10), ++two.next));
  EXPECT_TRUE(two.pass(two.b, two.a, kChunk));
  EXPECT_TRUE(two.a.seen.errors.empty() && two.b.seen.errors.empty());
}

// Two transports with socket threads, and a stream between them.
struct Threaded : Two {
  static Config withThreads(std::uint64_t process) {
    Config config = overLoopback(process);
    config.socket_threads = true;
    return config;
  }
  Threaded() : Two(withThreads(1), withThreads(2)) { EXPECT_TRUE(getStream(a, b)); }
};

TEST(SocketThreads, MoveLargePayloadsAndLeaveSmallOnesToTheEngine) {
  Threaded two;
  const auto moved = [](const Node& node) { return node.stat("bytes.stream.threaded"); };
  two.pass(two.a, two.b, kChunk);  // the receiver's engine reads the first one itself
  const double sent = moved(two.a);
  const double received = moved(two.b);
  for (int i = 0; i < 10; ++i) two.pass(two.a, two.b, kChunk);
  EXPECT_EQ(moved(two.a) - sent, 10 * kChunk);
  EXPECT_EQ(moved(two.b) - received, 10 * kChunk);

  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return two.a.open() == 0; }));
  for (int i = 0; i < 20; ++i) two.pass(two.a, two.b, 100);
  const double before = moved(two.a) + moved(two.b);
  for (int i = 0; i < 20; ++i) two.pass(two.a, two.b, 100);
  EXPECT_EQ(moved(two.a) + moved(two.b), before);
}

// Runs of small messages make the socket change hands between the engine and the threads.
TEST(SocketThreads, KeepOrderAndContentsWhilePayloadsAreReused) {
  Threaded two;
  std::mt19937 random(7);  // NOLINT(bugprone-random-generator-seed)
  const std::array<Node*, 2> nodes{&two.a, &two.b};
  std::array<std::vector<Bytes>, 2> expected;
  for (Node* node : nodes) {
    node->seen.messages.clear();
    node->seen.on_done = [node](SendToken token) { node->forget(token); };
  }
  for (int run = 0; run < 60; ++run) {
    const std::size_t sender = random() % 2;
    const std::size_t largest = run % 3 == 0 ? kChunk : 9000;
    for (std::size_t count = random() % (largest == kChunk ? 12 : 40); count > 0; --count) {
      const std::size_t size = random() % (largest + 1);
      const Bytes& payload = expected[sender].emplace_back(pattern(size, ++two.next));
      ASSERT_TRUE(nodes[sender]->send(0, Bytes(64), payload, two.next));
      if (random() % 2 == 0) nodes[random() % 2]->transport->progress();
    }
    if (run % 4 != 3) continue;
    ASSERT_TRUE(pump({&two.a, &two.b}, [&] {
      return two.b.seen.messages.size() == expected[0].size() &&
             two.a.seen.messages.size() == expected[1].size();
    }));
  }
  for (const std::size_t sender : {0U, 1U}) {
    const auto& messages = nodes[1 - sender]->seen.messages;
    for (std::size_t index = 0; index < expected[sender].size(); ++index) {
      ASSERT_TRUE(messages.at(index).payload == expected[sender][index]) << index;
    }
    for (const auto& [token, times] : nodes[sender]->seen.done) EXPECT_EQ(times, 1) << token;
  }
}

TEST(SocketThreads, DoNotReadWithoutLimitForAnEngineThatStandsStill) {
  Threaded two;
  two.pass(two.a, two.b, kChunk);
  for (const int fd : connections()) {
    const int little = 100'000;
    setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &little, sizeof little);
    setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &little, sizeof little);
  }
  constexpr std::size_t kMessages = 60;
  two.b.seen.messages.clear();
  for (std::size_t i = 0; i < kMessages; ++i) two.a.send(0, Bytes(64), Bytes(kChunk), ++two.next);
  ASSERT_TRUE(pump({&two.a}, [&] { return two.a.open() <= kMessages - 8; }));
  EXPECT_FALSE(pump({&two.a}, [&] { return two.a.open() < kMessages - 30; }, 300ms));
  EXPECT_TRUE(pump({&two.a, &two.b}, [&] { return two.b.seen.messages.size() == kMessages; }));
}

TEST(SocketThreads, ReportEachOpenSendOnceWhenTheConnectionBreaks) {
  Threaded two;
  two.pass(two.a, two.b, kChunk);
  two.a.seen.on_done = [&](SendToken token) { two.a.forget(token); };
  const SendToken first = two.next + 1;
  for (int i = 0; i < 100; ++i) two.a.send(0, Bytes(64), Bytes(kChunk), ++two.next);
  two.breakAll(true);
  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return !two.a.seen.errors.empty(); }));
  ASSERT_TRUE(pump({&two.a, &two.b}, [&] { return !two.b.seen.errors.empty(); }));
  for (SendToken token = first; token <= two.next; ++token) EXPECT_EQ(two.a.seen.done[token], 1);
  EXPECT_FALSE(two.a.seen.delivered.at(two.next));
}

TEST(SocketThreads, LoseNoLastMessageAndLeaveNoDescriptor) {
  {
    const Threaded warm;
  }  // UCX keeps descriptors from its first use
  const std::size_t before = openDescriptors();
  for (int attempt = 0; attempt < 10; ++attempt) {
    Threaded two;
    two.b.seen.messages.clear();
    const Bytes last = pattern(kWorthHolding, attempt);
    two.a.send(0, Bytes(64), last, ++two.next);
    ASSERT_TRUE(two.a.transport->shutdown(20'000));
    two.a.transport.reset();
    ASSERT_TRUE(pump({&two.b}, [&] { return !two.b.seen.errors.empty(); }));
    ASSERT_EQ(two.b.seen.messages.size(), 1U);
    EXPECT_TRUE(two.b.seen.messages[0].payload == last);
  }
  EXPECT_EQ(openDescriptors(), before);
}

}  // namespace
}  // namespace papilio::ucx::testing
