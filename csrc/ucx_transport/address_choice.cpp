#include "ucx_transport/address_choice.hpp"

#include <ifaddrs.h>

#include <cstring>
#include <memory>
#include <stdexcept>

#include "tcp_transport/sockets.hpp"
#include "ucx_transport/imports.hpp"
#include "ucx_transport/library.hpp"

namespace papilio::ucx {

namespace {

thread_local const engine::Route* chosen_route = nullptr;

bool isFirstOfInterface(const engine::Route& route) {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) return true;
  const std::unique_ptr<ifaddrs, void (*)(ifaddrs*)> all(first, freeifaddrs);
  for (const ifaddrs* one = first; one != nullptr; one = one->ifa_next) {
    if (one->ifa_addr == nullptr || route.interface != one->ifa_name) continue;
    if (one->ifa_addr->sa_family != tcp::familyOf(route.address)) continue;
    return tcp::textOf(*one->ifa_addr) == route.address;
  }
  return false;
}

// Replaces getifaddrs() for UCX, which skips the entries that are not up.
int listChosenAddress(ifaddrs** list) {
  const int status = getifaddrs(list);
  if (status != 0 || chosen_route == nullptr) return status;
  for (ifaddrs* one = *list; one != nullptr; one = one->ifa_next) {
    if (one->ifa_addr != nullptr && tcp::textOf(*one->ifa_addr) == chosen_route->address) {
      one->ifa_name[std::strcspn(one->ifa_name, ":")] = '\0';  // UCX does not know "eth0:1"
    } else if (chosen_route->interface == one->ifa_name) {
      one->ifa_flags = 0;
    }
  }
  return status;
}

}  // namespace

AddressChoice::AddressChoice(const engine::Route& route) {
  if (route.address.empty() || isFirstOfInterface(route)) return;
  static const bool redirected = redirect(library.tables, "getifaddrs", &listChosenAddress);
  if (!redirected) {
    throw std::runtime_error("UCX " + library.version + " (" + library.path + ") cannot use " +
                             route.address + " because it is not the first address of " +
                             route.interface + "; set PAPILIO_INTERFACE to a first address");
  }
  chosen_route = &route;
}

AddressChoice::~AddressChoice() { chosen_route = nullptr; }

}  // namespace papilio::ucx
