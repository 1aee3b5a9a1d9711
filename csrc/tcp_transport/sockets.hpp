// The descriptors that UCX opens. They would go to every program that this process starts, and
// there is no setting for how soon a lost packet is sent again: the kernel waits 200 ms before it
// does so, twice as long each time (RFC 6298). Where packets get lost, that is most of the time of
// a round.
#pragma once

#include <sys/socket.h>

#include <optional>
#include <set>
#include <span>
#include <string>
#include <vector>

#include "engine/descriptor.hpp"

namespace papilio::tcp {

using engine::Descriptor;

// As long as it exists, what this process opens is UCX's: it stays in this process.
class Opening {
 public:
  Opening();
  ~Opening();
  Opening(const Opening&) = delete;
  Opening& operator=(const Opening&) = delete;
  // Where it listens by now.
  std::vector<sockaddr_storage> listening() const;

 private:
  const std::set<int> before_;
};

// The same for its connections that there are by now. Their lost packets are sent again after 24 ms
// at the earliest, where the kernel can do that (Linux 6.15).
void adoptConnections();

inline constexpr int kKeepaliveAfter = 5;  // seconds in which a connection was idle

// Gives a TCP socket the options of UCX's sockets, and makes it non-blocking.
void prepareStream(int fd);

// The IP address without the port; empty for other families.
std::string textOf(const sockaddr& socket);

inline sa_family_t familyOf(const std::string& address) {
  return address.contains(':') ? AF_INET6 : AF_INET;
}

}  // namespace papilio::tcp
