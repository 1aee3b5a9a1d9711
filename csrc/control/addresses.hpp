// What the operating system says about addresses of this host.
#pragma once

#include <sys/socket.h>

#include <string>
#include <vector>

namespace papilio::control {

// "10.0.0.3" or "fe80::1"; empty for an address that is neither IPv4 nor IPv6.
std::string textOf(const sockaddr* address);

struct LocalAddress {
  std::string interface;
  std::string address;
  bool loopback = false;
  bool bridge = false;     // of containers or virtual machines: often the same address on all hosts
  bool temporary = false;  // an IPv6 privacy address, or a deprecated one
};

// The interface without an address label: "eth0" for "eth0:1".
inline std::string deviceOf(const LocalAddress& local) {
  return local.interface.substr(0, local.interface.find(':'));
}

// Of all interfaces that are up and connected, in the system's order, IPv4 first. Link-local ones
// of IPv6 are left out: they mean nothing without the interface of whoever dials.
std::vector<LocalAddress> localAddresses();

// The local address on the way to another host; empty when there is no way, or the name can not be
// resolved. Sends nothing but what the name service needs.
std::string addressTowards(const std::string& host);

// Name of the interface that the default route goes through; empty when there is none.
std::string defaultInterface();

// Equal for processes that reach each other over loopback.
std::string networkIdentity();

}  // namespace papilio::control
