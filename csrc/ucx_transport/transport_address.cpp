#include "ucx_transport/transport_address.hpp"

#include <arpa/inet.h>
#include <netinet/in.h>

#include <algorithm>
#include <array>
#include <charconv>
#include <cstdint>
#include <cstring>
#include <stdexcept>

namespace papilio::ucx {

namespace {

constexpr std::size_t kMost = 16 * 1024;

// As UCX writes them into an address.
struct Place {
  Bytes device;  // flags, family, address of the interface
  Bytes port;    // its length in the lower 6 bits of a byte before it
};

template <class Value>
void append(Bytes& out, const Value& value) {
  const auto* bytes = reinterpret_cast<const std::byte*>(&value);
  out.insert(out.end(), bytes, bytes + sizeof value);
}

template <class Address>
Place placeOf(sa_family_t family, const Address& address, in_port_t port) {
  Place out{{std::byte{0}, static_cast<std::byte>(family)}, {}};
  append(out.device, address);
  append(out.port, port);
  return out;
}

Place placeOf(const sockaddr_storage& socket) {
  if (socket.ss_family == AF_INET) {
    const auto& four = reinterpret_cast<const sockaddr_in&>(socket);
    return placeOf(AF_INET, four.sin_addr, four.sin_port);
  }
  const auto& six = reinterpret_cast<const sockaddr_in6&>(socket);
  return placeOf(AF_INET6, six.sin6_addr, six.sin6_port);
}

Bytes joined(Place place) {
  place.device.insert(place.device.end(), place.port.begin(), place.port.end());
  return std::move(place.device);
}

bool isLoopback(const sockaddr_storage& socket) {
  if (socket.ss_family == AF_INET) {
    const auto& four = reinterpret_cast<const sockaddr_in&>(socket);
    return (ntohl(four.sin_addr.s_addr) >> 24) == IN_LOOPBACKNET;
  }
  return IN6_IS_ADDR_LOOPBACK(&reinterpret_cast<const sockaddr_in6&>(socket).sin6_addr) != 0;
}

Place parse(const std::string& endpoint) {
  const auto colon = endpoint.rfind(':');
  std::string host = endpoint.substr(0, colon);
  std::uint16_t port = 0;
  const char* end = endpoint.data() + endpoint.size();
  const bool has_port =
      colon != std::string::npos &&
      std::from_chars(endpoint.data() + colon + 1, end, port) == std::from_chars_result{end, {}};
  const bool bracketed = host.size() > 2 && host.front() == '[' && host.back() == ']';
  if (bracketed) host = host.substr(1, host.size() - 2);
  in_addr four{};
  in6_addr six{};
  if (has_port && port != 0) {
    if (bracketed && inet_pton(AF_INET6, host.c_str(), &six) == 1) {
      return placeOf(AF_INET6, six, htons(port));
    }
    if (!bracketed && inet_pton(AF_INET, host.c_str(), &four) == 1) {
      return placeOf(AF_INET, four, htons(port));
    }
  }
  throw std::runtime_error("'" + endpoint +
                           "' can not be announced: it must be an address and a "
                           "port, 192.0.2.1:5000 or [2001:db8::1]:5000");
}

// Where `what` is, if that is at one place only.
Bytes::iterator find(Bytes::iterator begin, Bytes::iterator end, const Bytes& what) {
  const auto found = std::search(begin, end, what.begin(), what.end());
  if (found == end) return end;
  return std::search(found + 1, end, what.begin(), what.end()) == end ? found : end;
}

void replace(Bytes& address, const Place& from, const Place& to) {
  const auto device = find(address.begin(), address.end(), from.device);
  if (device != address.end()) {
    auto port = device + static_cast<std::ptrdiff_t>(from.device.size());
    do {
      port = std::search(port + 1, address.end(), from.port.begin(), from.port.end());
    } while (port != address.end() && (port[-1] & std::byte{0x3f}) != std::byte{sizeof(in_port_t)});
    if (port != address.end()) {
      std::copy(to.port.begin(), to.port.end(), port);
      std::copy(to.device.begin(), to.device.end(), device);
      return;
    }
  }
  throw std::runtime_error(
      "this version of UCX writes its address in a way that papilio does not know: nothing can be "
      "announced in its place; install libucx 1.17 to 1.22, or do without PAPILIO_ANNOUNCE");
}

}  // namespace

Bytes pack(const TransportAddress& address) {
  Bytes out;
  for (const Bytes* part :
       {&address.socket, &address.own, &address.announced, &address.rdma, &address.name}) {
    append(out, static_cast<std::uint32_t>(part->size()));
    out.insert(out.end(), part->begin(), part->end());
  }
  return out;
}

TransportAddress unpack(std::span<const std::byte> bytes) {
  if (bytes.empty()) {
    throw std::runtime_error(
        "the peer has nothing but shared memory (transport='shm', or UCX did not start there)");
  }
  TransportAddress out;
  bool whole = bytes.size() <= kMost;
  for (Bytes* part : {&out.socket, &out.own, &out.announced, &out.rdma, &out.name}) {
    std::uint32_t size = 0;
    whole = whole && bytes.size() >= sizeof size;
    if (!whole) break;
    std::memcpy(&size, bytes.data(), sizeof size);
    bytes = bytes.subspan(sizeof size);
    whole = size <= bytes.size();
    if (!whole) break;
    part->assign(bytes.begin(), bytes.begin() + size);
    bytes = bytes.subspan(size);
  }
  if (whole && bytes.empty() && !out.own.empty()) return out;
  throw std::runtime_error("the peer sent a malformed transport address");
}

std::string printable(const Bytes& text) {
  std::string out;
  for (const std::byte byte : text) {
    out += byte >= std::byte{' '} && byte <= std::byte{'~'} ? static_cast<char>(byte) : '?';
  }
  return out;
}

Bytes nameOf(const sockaddr_storage& socket) { return joined(placeOf(socket)); }

Bytes nameOf(const std::string& endpoint) { return joined(parse(endpoint)); }

Bytes orderOf(std::span<const sockaddr_storage> listening) {
  Bytes out;
  for (const sockaddr_storage& socket : listening) {
    if (!out.empty() && isLoopback(socket)) continue;
    out = nameOf(socket);
    if (!isLoopback(socket)) break;
  }
  return out;
}

Bytes announcedAs(const std::string& endpoint, const Bytes& own,
                  std::span<const sockaddr_storage> listening) {
  const Place to = parse(endpoint);
  Bytes out = own;
  bool replaced = false;
  for (const sockaddr_storage& socket : listening) {
    if (isLoopback(socket)) continue;
    const Place from = placeOf(socket);
    if (from.device[1] != to.device[1]) continue;
    replace(out, from, to);
    replaced = true;
  }
  return replaced ? out : Bytes{};
}

}  // namespace papilio::ucx
