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

namespace papilio::ucx {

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

// A TCP socket that is set as those of UCX are, and does not block. None: not of that family, or
// there is no descriptor left.
Descriptor openSocket(sa_family_t family);

// The one of `listening` that is of that interface, without its port.
std::optional<sockaddr_storage> addressOf(const std::string& interface,
                                          std::span<const sockaddr_storage> listening);

// The IP address without the port; empty for other families.
std::string textOf(const sockaddr& socket);

inline sa_family_t familyOf(const std::string& address) {
  return address.find(':') == std::string::npos ? AF_INET : AF_INET6;
}

}  // namespace papilio::ucx
