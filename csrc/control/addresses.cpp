#include "control/addresses.hpp"

#include <arpa/inet.h>
#include <ifaddrs.h>
#include <linux/if_addr.h>
#include <net/if.h>
#include <netdb.h>
#include <netinet/in.h>
#include <unistd.h>

#include <array>
#include <charconv>
#include <filesystem>
#include <fstream>
#include <memory>
#include <set>
#include <sstream>

#include "control/control_plane.hpp"

namespace papilio::control {

namespace {

bool isLoopback(const sockaddr* address) {
  if (address->sa_family == AF_INET) {
    const auto* four = reinterpret_cast<const sockaddr_in*>(address);
    return ntohl(four->sin_addr.s_addr) >> 24 == IN_LOOPBACKNET;
  }
  return IN6_IS_ADDR_LOOPBACK(&reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr);
}

bool isLinkLocal(const sockaddr* address) {
  return address->sa_family == AF_INET6 &&
         IN6_IS_ADDR_LINKLOCAL(&reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr);
}

std::set<std::string> temporaryAddresses() {
  std::set<std::string> out;
  std::ifstream table("/proc/net/if_inet6");
  std::string digits, interface;
  unsigned index = 0, prefix = 0, scope = 0, flags = 0;
  while (table >> digits >> std::hex >> index >> prefix >> scope >> flags >> interface) {
    sockaddr_in6 address{};
    address.sin6_family = AF_INET6;
    if ((flags & (IFA_F_TEMPORARY | IFA_F_DEPRECATED)) == 0) continue;
    for (std::size_t i = 0; i < sizeof(in6_addr) && 2 * i + 1 < digits.size(); ++i) {
      std::from_chars(&digits[2 * i], &digits[2 * i + 2], address.sin6_addr.s6_addr[i], 16);
    }
    out.insert(textOf(reinterpret_cast<const sockaddr*>(&address)));
  }
  return out;
}

std::string bootIdentity() {
  std::string boot;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> boot;
  return boot;
}

std::string spaceIdentity(const char* kind) {
  std::array<char, 128> space{};
  const auto path = std::string("/proc/self/ns/") + kind;
  const auto length = readlink(path.c_str(), space.data(), space.size() - 1);
  return length > 0 ? space.data() : "unknown";
}

}  // namespace

std::string textOf(const sockaddr* address) {
  std::array<char, INET6_ADDRSTRLEN> text{};
  const void* raw = nullptr;
  if (address->sa_family == AF_INET) {
    raw = &reinterpret_cast<const sockaddr_in*>(address)->sin_addr;
  } else if (address->sa_family == AF_INET6) {
    raw = &reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr;
  } else {
    return {};
  }
  return inet_ntop(address->sa_family, raw, text.data(), text.size()) != nullptr ? text.data() : "";
}

std::vector<LocalAddress> localAddresses() {
  ifaddrs* list = nullptr;
  if (getifaddrs(&list) != 0) return {};
  const std::unique_ptr<ifaddrs, decltype(&freeifaddrs)> owner(list, &freeifaddrs);
  const auto temporary = temporaryAddresses();
  std::vector<LocalAddress> out;
  for (const int family : {AF_INET, AF_INET6}) {
    for (const ifaddrs* entry = list; entry != nullptr; entry = entry->ifa_next) {
      if (entry->ifa_addr == nullptr || entry->ifa_addr->sa_family != family) continue;
      constexpr unsigned kUsable = IFF_UP | IFF_RUNNING;
      if ((entry->ifa_flags & kUsable) != kUsable || isLinkLocal(entry->ifa_addr)) continue;
      std::error_code none;
      const auto bridge = std::string("/sys/class/net/") + entry->ifa_name + "/bridge";
      const auto text = textOf(entry->ifa_addr);
      out.push_back({entry->ifa_name, text, isLoopback(entry->ifa_addr),
                     std::filesystem::exists(bridge, none), temporary.contains(text)});
    }
  }
  return out;
}

std::string addressTowards(const std::string& host) {
  if (host.empty()) return {};
  addrinfo hints{};
  hints.ai_socktype = SOCK_DGRAM;
  addrinfo* found = nullptr;
  if (getaddrinfo(host.c_str(), "9", &hints, &found) != 0) return {};
  const std::unique_ptr<addrinfo, decltype(&freeaddrinfo)> owner(found, &freeaddrinfo);
  for (const addrinfo* way = found; way != nullptr; way = way->ai_next) {
    // Connecting a datagram socket sends nothing; it only asks for the route.
    const int fd = socket(way->ai_family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0) continue;
    sockaddr_storage local{};
    socklen_t size = sizeof local;
    const bool known = connect(fd, way->ai_addr, way->ai_addrlen) == 0 &&
                       getsockname(fd, reinterpret_cast<sockaddr*>(&local), &size) == 0;
    close(fd);
    if (known) return textOf(reinterpret_cast<const sockaddr*>(&local));
  }
  return {};
}

std::string defaultInterface() {
  std::string line;
  std::ifstream four("/proc/net/route");  // interface, destination, … in hexadecimal
  while (std::getline(four, line)) {
    std::istringstream words(line);
    std::string interface, destination;
    if (words >> interface >> destination && destination == "00000000") return interface;
  }
  std::ifstream six("/proc/net/ipv6_route");  // destination, length of its prefix, …, interface
  while (std::getline(six, line)) {
    std::istringstream words(line);
    std::string destination, length, word, interface;
    words >> destination >> length;
    while (words >> word) interface = word;
    if (destination == std::string(32, '0') && length == "00" && interface != "lo") {
      return interface;
    }
  }
  return {};
}

std::string hostIdentity() { return bootIdentity() + " " + spaceIdentity("pid"); }
std::string networkIdentity() { return bootIdentity() + " " + spaceIdentity("net"); }

}  // namespace papilio::control
