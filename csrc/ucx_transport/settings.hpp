// The settings of our UCX context come from this module and from the user's PAPILIO_UCX_*
// variables. UCX_* variables and ucx.conf are meant for other programs, such as MPI, and are
// ignored.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "ucx_transport/library.hpp"
#include "ucx_transport/rdma_host.hpp"

namespace papilio::ucx {

struct Setting {
  std::string name;  // without the UCX_ prefix
  std::string value;
  bool optional = false;  // some supported versions of UCX do not have it
  bool fixed = false;     // the user's value has been taken into account, and does not replace it
};

struct SettingsDeleter {
  void operator()(ucp_config_t* settings) const { library.ucp_config_release(settings); }
};
using SettingsPtr = std::unique_ptr<ucp_config_t, SettingsDeleter>;

// After loadLibrary(). Throws std::runtime_error that names what UCX does not take.
SettingsPtr settingsWith(const std::vector<Setting>& chosen);

// Has the user chosen UCX's transports, or anything of its TCP? A stream would go past that.
bool userHasSetTcp();
// Has the user chosen UCX's transports? Then they are used as given, without a second endpoint.
bool userHasSetTransports();
// Has the user chosen the devices of the TCP worker? Then one worker serves all routes.
bool userHasSetDevices(const RdmaHost& host);
// Has UCX loaded its verbs module? It does so with its first context at the latest.
bool hasVerbs();

}  // namespace papilio::ucx
