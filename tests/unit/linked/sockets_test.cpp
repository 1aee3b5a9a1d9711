// Group::openSocket() between real engines with real control planes on loopback.
#include <gtest/gtest.h>
#include <poll.h>

#include <array>

#include "engine/own_sockets.hpp"
#include "linked/pool.hpp"
#include "shm_transport/shm_transport.hpp"

namespace papilio::testing {
namespace {

using engine::Descriptor;
using Request = std::future<Descriptor>;
using Groups = std::array<std::shared_ptr<engine::Group>, 2>;

// An engine with plain control connections.
std::shared_ptr<engine::Engine> startEngine() {
  engine::EngineConfig config;
  config.transports.transport = [](engine::TransportObserver& observer, ProcessId self) {
    shm::Config transport;
    transport.self = self;
    transport.host_id = control::hostIdentity();
    transport.use = shm::Use::only;
    return shm::makeTransport(std::move(transport), observer, {});
  };
  config.transports.control = [](engine::ControlObserver& observer, engine::PeerHello self,
                                 engine::DriveLock& lock) {
    control::Config plane;
    plane.self = std::move(self);
    plane.self.host_id = control::hostIdentity();
    plane.listen_address = "127.0.0.1";
    plane.secret = {std::byte{1}};
    return control::makeControlPlane(std::move(plane), observer, lock);
  };
  return engine::Engine::start(std::move(config));
}

bool isReady(const Request& request, Duration limit = {}) {
  return request.wait_for(limit) == std::future_status::ready;
}

Descriptor await(Request request) {
  if (!isReady(request, kLongestWait)) throw std::runtime_error("the request got no answer");
  return request.get();
}

void say(const Descriptor& socket, const std::string& text) {
  EXPECT_EQ(write(socket.get(), text.data(), text.size()), static_cast<ssize_t>(text.size()));
}

// Returns all that has arrived, which is nothing at the end of the connection.
std::string hear(const Descriptor& socket) {
  pollfd event{socket.get(), POLLIN, 0};
  EXPECT_EQ(poll(&event, 1, static_cast<int>(kLongestWait / 1ms)), 1);
  std::array<char, 256> text{};
  const ssize_t size = read(socket.get(), text.data(), text.size());
  return {text.data(), static_cast<std::size_t>(std::max<ssize_t>(size, 0))};
}

void expectConnected(const Descriptor& first, const Descriptor& second, const std::string& text) {
  say(first, text + " from the first");
  say(second, text + " from the second");
  EXPECT_EQ(hear(second), text + " from the first");
  EXPECT_EQ(hear(first), text + " from the second");
  for (const int fd : {first.get(), second.get()}) {
    EXPECT_TRUE(engine::isOwnSocket(fd));
    EXPECT_EQ(fcntl(fd, F_GETFD), FD_CLOEXEC);
  }
}

// Ranks 0 and 1 have an engine each, and rank 2 is absent.
class Sockets : public ::testing::Test {
 protected:
  std::shared_ptr<engine::Group> enter(std::uint32_t rank, std::uint32_t id = 1) {
    engine::GroupConfig config;
    config.id = GroupId{id};
    config.rank = Rank{rank};
    config.size = 3;
    config.records = {engines[0]->localRecord(), engines[1]->localRecord(), ""};
    config.absent.insert(Rank{2});
    return engines[rank]->createGroup(std::move(config));
  }

  Groups enterBoth(std::uint32_t id = 1) {
    Groups groups{enter(0, id), enter(1, id)};
    for (const auto& group : groups) EXPECT_TRUE(group->waitReady(kLongestWait).empty());
    return groups;
  }

  std::array<std::shared_ptr<engine::Engine>, 2> engines{startEngine(), startEngine()};
};

// Each rank calls first for one key. Only the dialer gets its socket without the other's call.
TEST_F(Sockets, EitherEndMayCallFirst) {
  const Groups groups = enterBoth();
  std::array requests{groups[0]->openSocket(Rank{1}, 10), groups[1]->openSocket(Rank{0}, 11)};
  ASSERT_TRUE(eventually([&] { return isReady(requests[0]) || isReady(requests[1]); }));
  const std::uint32_t dialer = isReady(requests[0]) ? 0 : 1;
  const std::uint32_t listener = 1 - dialer;

  const Descriptor early = await(std::move(requests[dialer]));
  say(early, "before the claim");
  const Descriptor parked = await(groups[listener]->openSocket(Rank{dialer}, 10 + dialer));
  EXPECT_EQ(hear(parked), "before the claim");
  expectConnected(early, parked, "parked");

  EXPECT_FALSE(isReady(requests[listener]));
  Request late = groups[dialer]->openSocket(Rank{listener}, 10 + listener);
  const Descriptor awaited = await(std::move(requests[listener]));
  say(awaited, "behind the answer");
  const Descriptor dialed = await(std::move(late));
  EXPECT_EQ(hear(dialed), "behind the answer");
  expectConnected(dialed, awaited, "awaited");
}

TEST_F(Sockets, SeveralKeysOfTwoGroupsAtOnce) {
  constexpr std::uint64_t kKeys = 3;
  const std::array all_groups{enterBoth(1), enterBoth(2)};
  std::vector<Request> first;
  std::vector<Request> second;
  for (const Groups& groups : all_groups) {
    for (std::uint64_t key = 1; key <= kKeys; ++key) {
      first.push_back(groups[0]->openSocket(Rank{1}, key));
      second.push_back(groups[1]->openSocket(Rank{0}, key));
    }
  }
  for (std::size_t k = 0; k < first.size(); ++k) {
    expectConnected(await(std::move(first[k])), await(std::move(second[k])), std::to_string(k));
  }
}

TEST_F(Sockets, ARequestWaitsForTheControlConnection) {
  const auto first = enter(0);
  Request early = first->openSocket(Rank{1}, 1);
  const auto second = enter(1);
  Request late = second->openSocket(Rank{0}, 1);
  expectConnected(await(std::move(early)), await(std::move(late)), "early");
}

TEST_F(Sockets, APeerThatHasGoneBreaksThePromises) {
  const Groups groups = enterBoth();
  std::array requests{groups[0]->openSocket(Rank{1}, 10), groups[1]->openSocket(Rank{0}, 11)};
  ASSERT_TRUE(eventually([&] { return isReady(requests[0]) || isReady(requests[1]); }));
  const std::uint32_t dialer = isReady(requests[0]) ? 0 : 1;
  const std::uint32_t listener = 1 - dialer;
  const Descriptor unclaimed = await(std::move(requests[dialer]));

  engines[dialer]->shutdown();
  // These waits are shorter than kSocketLimit, which would break the promise too.
  ASSERT_TRUE(isReady(requests[listener], engine::kSocketLimit / 2));
  EXPECT_THROW(requests[listener].get(), std::future_error);
  EXPECT_EQ(hear(unclaimed), "");
  for (const std::uint32_t rank : {listener, dialer}) {
    Request request = groups[rank]->openSocket(Rank{1 - rank}, 12);
    ASSERT_TRUE(isReady(request, engine::kSocketLimit / 2));
    EXPECT_THROW(request.get(), std::future_error);
  }
}

TEST_F(Sockets, ImpossibleRequestsAreRefused) {
  const Groups groups = enterBoth();
  Pool encrypted(2, 0);
  encrypted.enterAll();
  std::array requests{groups[0]->openSocket(Rank{0}, 1), groups[0]->openSocket(Rank{2}, 1),
                      groups[0]->openSocket(Rank{3}, 1), groups[0]->openSocket(Rank{1}, 0),
                      encrypted[0].group->openSocket(Rank{1}, 1)};
  for (Request& request : requests) {
    ASSERT_TRUE(isReady(request, engine::kSocketLimit / 2));
    EXPECT_THROW(request.get(), std::future_error);
  }
}

}  // namespace
}  // namespace papilio::testing
