#include "control/reach.hpp"

#include <arpa/inet.h>

#include <algorithm>
#include <cstdlib>
#include <stdexcept>

#include "control/control_plane.hpp"

namespace papilio::control {

namespace {

// Whoever dials tries one after the other.
constexpr std::size_t kMostAddresses = 8;

std::string variable(const char* name) {
  const char* value = std::getenv(name);
  return value != nullptr ? value : "";
}

void addOnce(std::vector<std::string>& list, const std::string& text) {
  if (!std::ranges::contains(list, text)) list.push_back(text);
}

// Loopback joins processes of this host in any case.
void addLoopback(Reach& reach, const std::vector<LocalAddress>& all) {
  for (const auto& local : all) {
    if (!local.loopback) continue;
    reach.local_interface = local.interface;
    if (reach.listen.empty()) addOnce(reach.addresses, local.address);
    return;
  }
  if (!reach.outward.empty()) reach.local_interface = deviceOf(reach.outward.front());
}

bool isVersionSix(const LocalAddress& local) { return local.address.contains(':'); }

// Routers open ports for the stable address, and a temporary one expires within days. Returns
// `local` itself if it is stable, or if its interface has no stable address of the same scope.
const LocalAddress& stableFor(const LocalAddress& local, const std::vector<LocalAddress>& all) {
  const auto replaces = [&](const LocalAddress& other) {
    return !other.temporary && other.interface == local.interface && isVersionSix(other) &&
           isPublic(other.address) == isPublic(local.address);
  };
  const auto stable = local.temporary ? std::ranges::find_if(all, replaces) : all.end();
  return stable == all.end() ? local : *stable;
}

LocalAddress chosen(const std::string& wanted, const std::vector<LocalAddress>& all) {
  std::string known;
  for (const auto& local : all) {
    if (local.address == wanted) return local;
    if (local.interface == wanted) return stableFor(local, all);
    // The loopback interface lists only one of its many addresses.
    if (in_addr parsed{}; local.address == "127.0.0.1" && wanted.starts_with("127.") &&
                          inet_pton(AF_INET, wanted.c_str(), &parsed) == 1) {
      return {local.interface, wanted, true};
    }
    known += (known.empty() ? "" : ", ") + local.interface + " (" + local.address + ")";
  }
  throw std::invalid_argument("PAPILIO_INTERFACE/interface '" + wanted +
                              "' is neither an interface nor an address of this host that is up; "
                              "there are " +
                              (known.empty() ? "none" : known));
}

// A job with invitations confines NCCL to loopback, and keeps the user's own choice in this
// variable.
std::string interfacesForNccl() {
  const char* original = std::getenv("_PAPILIO_NCCL_SOCKET_IFNAME");
  return original != nullptr ? original : variable("NCCL_SOCKET_IFNAME");
}

}  // namespace

Surroundings lookAround(const std::string& store) {
  return {localAddresses(), addressTowards(store), defaultInterface(),
          variable("GLOO_SOCKET_IFNAME"), interfacesForNccl()};
}

std::vector<LocalAddress> selected(const std::vector<LocalAddress>& all, std::string_view list,
                                   bool prefixes) {
  const bool others = list.starts_with('^');
  if (others) list.remove_prefix(1);
  if (list.starts_with('=')) {
    list.remove_prefix(1);
    prefixes = false;
  }
  const auto named = [&](const LocalAddress& local) {
    for (std::size_t at = 0; at <= list.size();) {
      const auto end = std::min(list.find(',', at), list.size());
      const auto name = list.substr(at, end - at);
      at = end + 1;
      if (name.empty()) continue;
      if (local.interface == name || (prefixes && local.interface.starts_with(name))) return true;
    }
    return false;
  };
  std::vector<LocalAddress> out;
  for (const auto& local : all) {
    if (named(local) != others) out.push_back(local);
  }
  return out;
}

Reach reachOf(const std::string& interface, const Surroundings& here) {
  Reach out;
  if (!interface.empty()) {
    const auto local = chosen(interface, here.addresses);
    out = {local.address, {local.address}, {}, "", "the option interface"};
    if (!local.loopback) out.outward.push_back(local);
    addLoopback(out, here.addresses);
    return out;
  }
  std::vector<LocalAddress> usable;
  const auto prefer = [&](const std::string& list, bool prefixes, const char* why) {
    if (list.empty() || !usable.empty()) return;
    usable = selected(here.addresses, list, prefixes);
    if (!usable.empty()) out.why = why;
  };
  prefer(here.for_gloo, false, "GLOO_SOCKET_IFNAME");
  prefer(here.for_nccl, true, "NCCL_SOCKET_IFNAME");
  const bool told = !usable.empty();
  if (!told) usable = here.addresses;
  // Where all are asked for but some, loopback is one of them.
  const auto outward = std::stable_partition(usable.begin(), usable.end(),
                                             [](const auto& local) { return !local.loopback; });
  if (outward != usable.begin()) usable.erase(outward, usable.end());

  const auto replaced = [&](const LocalAddress& local) {
    return stableFor(local, here.addresses).address != local.address;
  };
  const auto source = std::ranges::find(here.addresses, here.towards_store, &LocalAddress::address);
  const auto towards_store =
      source == here.addresses.end() ? "" : stableFor(*source, here.addresses).address;
  const auto order = [&](const LocalAddress& local) {
    if (replaced(local)) return 4;
    if (local.address == towards_store) return 0;
    if (local.interface == here.default_interface) return 1;
    return local.bridge ? 3 : 2;
  };
  // A record has room for only one IPv6 address, which should be a public one.
  std::ranges::stable_sort(usable, {}, [&](const LocalAddress& local) {
    return std::pair(order(local), isVersionSix(local) && !isPublic(local.address));
  });
  if (!usable.empty() && usable.front().loopback) {
    usable.resize(1);  // to serve both 127.0.0.1 and ::1 it would have to listen on all addresses
  } else {
    out.outward = usable;
  }
  std::erase_if(usable, replaced);  // they stay in `outward`, because routes choose them
  if (usable.size() > kMostAddresses) usable.resize(kMostAddresses);
  if (usable.size() == 1 && (told || usable.front().loopback)) out.listen = usable.front().address;
  for (const auto& local : usable) addOnce(out.addresses, local.address);
  if (out.why.empty() && !usable.empty()) {
    const auto why = order(usable.front());
    out.why = why == 0 && !usable.front().loopback ? "the way to the store"
              : why == 1                           ? "the default route"
              : usable.front().loopback            ? "there is no network"
                                                   : "the first interface that is up";
  }
  addLoopback(out, here.addresses);
  return out;
}

LocalAddress dataAddress(const std::vector<LocalAddress>& outward, const std::string& connected,
                         const std::string& routed) {
  const auto used = std::ranges::find(outward, connected, &LocalAddress::address);
  const auto route = std::ranges::find(outward, routed, &LocalAddress::address);
  // UCX only uses an interface that has the best route to the peer.
  if (route != outward.end() && (used == outward.end() || deviceOf(*used) != deviceOf(*route))) {
    return *route;
  }
  if (used != outward.end()) return *used;
  return outward.empty() ? LocalAddress{} : outward.front();
}

}  // namespace papilio::control
