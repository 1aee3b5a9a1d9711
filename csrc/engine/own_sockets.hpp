// The transports' sockets to other processes. A child process must not keep them open after this
// one has died, because the peers would continue to wait. Executed programs do not inherit them,
// and a forked child closes its copies at once (origin.cpp).
#pragma once

#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

namespace papilio::engine {

// By these two options together they are known, also those that UCX opens. How often a connection
// is tried, and the seconds between two questions whether an idle one still stands.
inline constexpr int kSynRetries = 2;
inline constexpr int kKeepaliveEvery = 7;
// So many of these may go unanswered, the most that Linux takes: a connection outlasts a network
// that is down for a quarter of an hour. Nobody waits for that; but who is behind it can come back.
inline constexpr int kKeepalives = 127;

inline int tcpOption(int fd, int name) {
  int value = 0;
  socklen_t size = sizeof value;
  return getsockopt(fd, IPPROTO_TCP, name, &value, &size) == 0 ? value : -1;
}

// Async-signal-safe.
inline bool isOwnSocket(int fd) {
  return tcpOption(fd, TCP_SYNCNT) == kSynRetries &&
         tcpOption(fd, TCP_KEEPINTVL) == kKeepaliveEvery;
}

inline void keepToThisProcess(int fd) { fcntl(fd, F_SETFD, FD_CLOEXEC); }

// A listening one passes this on to those that it accepts, but for what keepToThisProcess() does.
inline void makeOwnSocket(int fd) {
  keepToThisProcess(fd);
  setsockopt(fd, IPPROTO_TCP, TCP_SYNCNT, &kSynRetries, sizeof kSynRetries);
  setsockopt(fd, IPPROTO_TCP, TCP_KEEPINTVL, &kKeepaliveEvery, sizeof kKeepaliveEvery);
}

}  // namespace papilio::engine
