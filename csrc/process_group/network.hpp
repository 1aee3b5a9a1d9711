// What the user says about ports and addresses of this process, and what the host is called.
#pragma once

#include <cstdint>
#include <string>

namespace papilio::pg {

std::string hostName();
// An address, or what this host takes the name for.
std::string resolved(const std::string& name);

struct Ports {
  std::uint16_t listen = 0;  // for the control connection; the next one is the data lane's. 0: any
  std::string control;       // "address:port" by which others reach the two; empty: as they are
  std::string data;
};

// From the options of these names. The ranks of a host take two ports each, by LOCAL_RANK, so that
// one setting serves them all. Throws std::invalid_argument that names the option.
Ports portsFor(const std::string& listen, const std::string& announce);

}  // namespace papilio::pg
