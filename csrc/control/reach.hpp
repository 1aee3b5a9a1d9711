// How the others may reach this host: which of its addresses they are told, and in which order.
#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "control/addresses.hpp"

namespace papilio::control {

struct Reach {
  std::string listen;                  // the one address to listen on; empty: on all
  std::vector<std::string> addresses;  // best first; loopback, for processes of this host, last
  std::vector<LocalAddress> outward;   // that data to other hosts may use, best first
  std::string local_interface;         // for data within this host: loopback, unless that is down
  std::string why;                     // for people: what the first one was chosen by
};

// Processes of this host only.
inline Reach overLoopback() { return {"127.0.0.1", {"127.0.0.1"}, {}, "lo", ""}; }

struct Surroundings {
  std::vector<LocalAddress> addresses;
  std::string towards_store;      // address of this host on the way there; empty: there is none
  std::string default_interface;  // empty: there is none
  std::string for_gloo;           // GLOO_SOCKET_IFNAME
  std::string for_nccl;           // NCCL_SOCKET_IFNAME
};

// `store`: host name or address of the store that the ranks meet at; empty: it has none.
Surroundings lookAround(const std::string& store);

// Those that a list of interfaces means, as people write them for other libraries: "eth0,eth1",
// "^docker0,lo" (all but these), "=eth0". `prefixes`: "eth" means eth0 too, and "=eth" does not.
std::vector<LocalAddress> selected(const std::vector<LocalAddress>& all, std::string_view list,
                                   bool prefixes);

// `interface`: name or address that the user chose, or empty. Throws std::invalid_argument that
// lists the interfaces that there are.
Reach reachOf(const std::string& interface, const Surroundings& here);

// Chooses the entry of `outward` that carries data to a peer; an empty one if there is none.
// `connected` is the local address of the control connection, and `routed` is the source address of
// the route to the peer. They can differ when the peer has dialed.
LocalAddress dataAddress(const std::vector<LocalAddress>& outward, const std::string& connected,
                         const std::string& routed);

}  // namespace papilio::control
