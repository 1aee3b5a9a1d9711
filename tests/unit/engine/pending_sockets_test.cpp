// The limits on requests and parked sockets. linked/sockets_test.cpp uses real connections.
#include "engine/peers/pending_sockets.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>

#include "engine/control_plane.hpp"

namespace papilio::engine::testing {
namespace {

std::future<Descriptor> requestSocket(PendingSockets& sockets, Time now, std::uint64_t key) {
  std::promise<Descriptor> promise;
  auto future = promise.get_future();
  sockets.request(now, key, std::move(promise));
  return future;
}

// Returns the number of the descriptor.
int parkSocket(PendingSockets& sockets, Time now, std::uint64_t key) {
  const int fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
  sockets.onSocket(now, key, Descriptor(fd));
  return fd;
}

bool isOpenDescriptor(int fd) { return fcntl(fd, F_GETFD) >= 0; }

bool isBrokenPromise(std::future<Descriptor>& future) {
  if (future.wait_for(0s) != std::future_status::ready) return false;
  try {
    future.get();
  } catch (const std::future_error& error) {
    return error.code() == std::future_errc::broken_promise;
  }
  return false;
}

TEST(PendingSockets, EachEntryExpiresByItsOwnAge) {
  PendingSockets sockets;
  const int parked = parkSocket(sockets, Time{0s}, 1);
  auto request = requestSocket(sockets, Time{1s}, 2);
  sockets.dropExpired(Time{kSocketLimit - 1ms});
  EXPECT_TRUE(isOpenDescriptor(parked));
  sockets.dropExpired(Time{kSocketLimit});
  EXPECT_FALSE(isOpenDescriptor(parked));
  EXPECT_FALSE(isBrokenPromise(request));
  sockets.dropExpired(Time{kSocketLimit + 1s});
  EXPECT_TRUE(isBrokenPromise(request));
}

TEST(PendingSockets, TheOldestEntryGivesWayAtTheBound) {
  PendingSockets sockets;
  auto request = requestSocket(sockets, {}, 1);
  const int oldest = parkSocket(sockets, {}, 2);
  std::uint64_t key = 3;
  while (key <= PendingSockets::kMaxEntries) parkSocket(sockets, {}, key++);
  EXPECT_FALSE(isBrokenPromise(request));
  parkSocket(sockets, {}, key++);
  EXPECT_TRUE(isBrokenPromise(request));
  EXPECT_TRUE(isOpenDescriptor(oldest));
  parkSocket(sockets, {}, key);
  EXPECT_FALSE(isOpenDescriptor(oldest));
}

TEST(PendingSockets, ARepeatedKeyKeepsTheFirstRequestAndTheLastSocket) {
  PendingSockets sockets;
  auto first = requestSocket(sockets, {}, 1);
  auto second = requestSocket(sockets, {}, 1);
  EXPECT_TRUE(isBrokenPromise(second));
  const int stale = parkSocket(sockets, {}, 2);
  const int fresh = parkSocket(sockets, {}, 2);
  EXPECT_FALSE(isOpenDescriptor(stale));
  EXPECT_EQ(sockets.requestedKeys(), std::vector<std::uint64_t>{1});
  const int answer = parkSocket(sockets, {}, 1);
  auto claim = requestSocket(sockets, {}, 2);
  sockets.clear();
  EXPECT_EQ(first.get().get(), answer);
  EXPECT_EQ(claim.get().get(), fresh);
}

}  // namespace
}  // namespace papilio::engine::testing
