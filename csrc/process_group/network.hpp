// What the user says about ports and addresses of this process, and what the host is called.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

namespace papilio::pg {

std::string hostName();
// An address, or what this host takes the name for.
std::string resolved(const std::string& name);

struct Ports {
  // For the control connection, or 0 for any; the transport uses the next.
  std::uint16_t listen = 0;
  std::string control;  // "address:port" by which others reach the two; empty: as they are
  std::string data;
};

// From the options of these names. The ranks of a host take two ports each, by LOCAL_RANK, so that
// one setting serves them all. `announce` may instead list one address per rank, separated by
// commas. Throws std::invalid_argument that names the option.
//
// If `on_outage` is given, a name service that does not answer is reported to it and asked again
// for up to two minutes.
Ports portsFor(const std::string& listen, const std::string& announce,
               const std::function<void(const std::string&)>& on_outage = {});

}  // namespace papilio::pg
