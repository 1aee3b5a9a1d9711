#include "process_group/transports.hpp"

#include <unistd.h>

#include <algorithm>
#include <cstdlib>
#include <memory>
#include <span>
#include <stdexcept>
#include <utility>
#include <vector>

#include "control/control_plane.hpp"
#include "control/mac.hpp"
#include "core/layout.hpp"
#include "engine/memory/cpu_limits.hpp"
#include "shm_transport/shm_transport.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::pg {

namespace {

using Log = std::function<void(const std::string&)>;

std::vector<std::byte> bytesOf(const std::string& text) {
  const auto view = std::as_bytes(std::span(text));
  return {view.begin(), view.end()};
}

// Without LOCAL_WORLD_SIZE, the job's ranks may all be here, up to the usual number of GPUs.
long ranksOnThisHost() {
  constexpr long kUsualMost = 8;
  const auto number = [](const char* name) {
    const char* text = std::getenv(name);
    return text != nullptr ? std::strtol(text, nullptr, 10) : 0;
  };
  if (const long local = number("LOCAL_WORLD_SIZE"); local > 0) return local;
  const long world = number("WORLD_SIZE");
  return world > 0 ? std::min(world, kUsualMost) : kUsualMost;
}

bool wantsSocketThreads() {
  // The script, the engine and the two socket threads each need a processor.
  constexpr long kProcessorsPerRank = 4;
  const char* text = std::getenv("PAPILIO_SOCKET_THREADS");
  const std::string choice = text != nullptr && *text != '\0' ? text : "auto";
  if (choice == "on" || choice == "off") return choice == "on";
  if (choice != "auto") {
    throw std::invalid_argument("papilio: PAPILIO_SOCKET_THREADS='" + choice +
                                "' is not allowed; use auto, on or off");
  }
  return static_cast<long>(engine::usableProcessors()) / ranksOnThisHost() >= kProcessorsPerRank;
}

ucx::Config networkConfig(const TransportSettings& settings, const Log& log, Log warn) {
  ucx::Config network;
  network.max_payload = kMaxChunkBytes;
  network.net_devices = settings.reach.local_interface;
  if (settings.ports.listen != 0) network.port = settings.ports.listen + 1;
  network.announce = settings.ports.data;
  network.signer = [key = control::hmac(bytesOf(settings.secret), bytesOf("ucx port"))](
                       std::span<const std::byte> message) { return control::hmac(key, message); };
  network.log = log;
  network.warn = std::move(warn);
  const char* rank = std::getenv("RANK");
  network.name = (rank != nullptr ? "rank " + std::string(rank) : "a rank") + " on " + hostName();
  network.rdma = ucx::rdmaOfThisProcess();
  network.socket_threads = wantsSocketThreads();
  const bool linked = settings.encrypted || settings.exposed;
  if (linked) network.rdma.expects_other_hosts = false;
  if (settings.transport == "ucx" && network.rdma.use != ucx::RdmaUse::off) {
    network.rdma.use = ucx::RdmaUse::all_peers;
  }
  return network;
}

std::unique_ptr<engine::Transport> dataTransports(const TransportSettings& settings,
                                                  ucx::Config network,
                                                  engine::TransportObserver& observer,
                                                  ProcessId self) {
  network.self = self;
  shm::Config host;
  host.self = self;
  host.host_id = control::hostIdentity();
  host.use = settings.transport == "ucx"    ? shm::Use::never
             : settings.transport == "auto" ? shm::Use::near
                                            : shm::Use::only;
  host.log = network.log;
  return shm::makeTransport(std::move(host), observer, [&](engine::TransportObserver& behind) {
    return ucx::makeTransport(std::move(network), behind);
  });
}

std::unique_ptr<engine::ControlPlane> controlPlane(const TransportSettings& settings,
                                                   const Log& log, const Log& warn,
                                                   engine::ControlObserver& observer,
                                                   engine::PeerHello self,
                                                   engine::DriveLock& drive_lock) {
  control::Config config;
  config.self = std::move(self);
  config.self.host = hostName();
  config.self.host_id = control::hostIdentity();
  config.self.pid = static_cast<std::uint32_t>(getpid());
  config.listen_address = settings.reach.listen;
  config.addresses = settings.reach.addresses;
  config.outward = settings.reach.outward;
  config.port = settings.ports.listen;
  config.announce = settings.ports.control;
  config.secret = bytesOf(settings.secret);
  config.apart = settings.transport == "ucx" || settings.transport == "tls";
  config.encrypted = settings.encrypted;
  config.exposed = settings.exposed;
  config.sees_gpu = settings.sees_gpu;
  config.identity = settings.identity;
  config.version = settings.version;
  config.congestion = wantedCongestion();
  config.access = settings.access;
  config.log = log;
  config.warn = warn;
  return control::makeControlPlane(std::move(config), observer, drive_lock);
}

}  // namespace

std::string wantedCongestion() {
  const char* name = std::getenv("PAPILIO_CONGESTION");
  return name != nullptr && *name != '\0' ? name : "bbr";
}

engine::TransportFactory transports(TransportSettings settings, Log log, Log warn) {
  engine::TransportFactory out;
  out.transport = [settings, network = networkConfig(settings, log, warn)](
                      engine::TransportObserver& observer, ProcessId self) {
    return dataTransports(settings, network, observer, self);
  };
  out.control = [settings = std::move(settings), log = std::move(log), warn = std::move(warn)](
                    engine::ControlObserver& observer, engine::PeerHello self,
                    engine::DriveLock& drive_lock) {
    return controlPlane(settings, log, warn, observer, std::move(self), drive_lock);
  };
  return out;
}

}  // namespace papilio::pg
