// Creates the transports and the control plane through which this process reaches others.
#pragma once

#include <functional>
#include <optional>
#include <string>

#include "control/link/service.hpp"
#include "control/reach.hpp"
#include "engine/engine.hpp"
#include "process_group/network.hpp"

namespace papilio::pg {

struct TransportSettings {
  std::string transport = "auto";  // auto; ucx, tls: also within a host; shm: only there
  control::Reach reach;            // of this host
  Ports ports;                     // that the user chose
  std::string secret;              // job secret for the control handshake
  // See control::Config.
  bool encrypted = false;
  bool exposed = false;
  std::optional<tls::Identity> identity{};
  std::string version{};
  std::shared_ptr<control::LinkAccess> access = std::make_shared<control::LinkAccess>();
  bool sees_gpu = false;
};

// The congestion control that links ask for: PAPILIO_CONGESTION, or BBR.
std::string wantedCongestion();

// `log` and `warn` get lines for people, on the progress thread.
engine::TransportFactory transports(TransportSettings settings,
                                    std::function<void(const std::string&)> log,
                                    std::function<void(const std::string&)> warn = nullptr);

}  // namespace papilio::pg
