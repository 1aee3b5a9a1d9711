// What a peer needs to reach the worker of this process. The worker's own address holds the
// addresses of interfaces and the ports that UCX listens on; where the others have to call
// somewhere else (forwarded ports, address translation), a second copy says so.
#pragma once

#include <sys/socket.h>

#include <cstddef>
#include <span>
#include <string>
#include <vector>

namespace papilio::ucx {

using Bytes = std::vector<std::byte>;

struct TransportAddress {
  Bytes socket;     // that it listens on, as orderOf() gives it
  Bytes own;        // for who answers: UCX knows its callers by this one
  Bytes announced;  // for who calls
  Bytes rdma{};     // of the RDMA worker, if there is one
  Bytes name{};     // Config::name
};

Bytes pack(const TransportAddress& address);
// Throws std::runtime_error for anything that pack() can not have made.
TransportAddress unpack(std::span<const std::byte> bytes);

// Returns a peer's text in a form that is safe to log.
std::string printable(const Bytes& text);

// An address with its port, in a form that is the same on all hosts.
Bytes nameOf(const sockaddr_storage& socket);
// Throws std::runtime_error unless it is like "192.0.2.1:5000" or "[2001:db8::1]:5000".
Bytes nameOf(const std::string& endpoint);

// When two processes call each other at once, UCX keeps the connection of the smaller address, even
// if that side can not reach the other: so the greater one is to call, and the smaller one only if
// nobody does.
Bytes orderOf(std::span<const sockaddr_storage> listening);

// `own` with `endpoint` ("192.0.2.1:5000", "[2001:db8::1]:5000") in the place of all of `listening`
// that are no loopback addresses; empty if there is none of its family. Throws std::runtime_error
// when it is no endpoint, or when UCX does not write its addresses as expected.
Bytes announcedAs(const std::string& endpoint, const Bytes& own,
                  std::span<const sockaddr_storage> listening);

}  // namespace papilio::ucx
