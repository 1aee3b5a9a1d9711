// The text that a process publishes so that others can dial it: who it is, on which host, and the
// addresses of its control listener, best first, as many as fit into 120 characters.
#pragma once

#include <asio/ip/tcp.hpp>

#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "core/ids.hpp"
#include "tls/identity.hpp"

namespace papilio::control {

using Endpoint = asio::ip::tcp::endpoint;

struct Record {
  std::vector<Endpoint> endpoints;
  ProcessId process;
  std::uint64_t host = 0;     // hash of hostIdentity()
  std::uint32_t network = 0;  // hash of networkIdentity()
  bool apart = false;         // it shares no memory, not within its host either
  bool encrypted = false;     // it wants links even on a private network
  bool exposed = false;       // its traffic may cross the internet
  tls::KeyHash key{};
  bool miner = false;
  bool sees_gpu = false;

  bool belongsTo(const tls::Member& member) const {
    return key == tls::hashOf(member.key) && miner == member.ticket.miner;
  }
};

// Whether the two processes exchange everything over a link (link/links.hpp).
bool usesLink(const Record& a, const Record& b);
// Loopback, link-local, and the ranges for private networks and carrier-grade NAT.
bool isPrivate(const asio::ip::address& address);

std::string formatRecord(const Record& record);
// Throws std::invalid_argument for anything that formatRecord() can not have made.
Record parseRecord(const std::string& text);

// "10.0.0.3:41532", "[fd00::3]:41532"
std::string textOf(const Endpoint& endpoint);
std::optional<Endpoint> parseEndpoint(std::string_view text);
std::string textOf(const std::vector<Endpoint>& endpoints);  // "10.0.0.3:41532, …"

// A socket that serves both families shows IPv4 addresses as ::ffff:10.0.0.3.
asio::ip::address unmapped(const asio::ip::address& address);

// Where a process of `network` can try to reach another one: over loopback first, if they share
// that; never on a loopback address of another host.
std::vector<Endpoint> waysTo(const Record& record, std::uint32_t network);

}  // namespace papilio::control
