#include "ucx_transport/ucx_context.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <cctype>
#include <chrono>
#include <cstdlib>
#include <thread>
#include <vector>

#include "engine/own_sockets.hpp"
#include "tcp_transport/sockets.hpp"
#include "ucx_transport/port_guard.hpp"
#include "ucx_transport/settings.hpp"

namespace papilio::ucx {

namespace {

// Payloads are copied into UCX's own registered buffers. Staging blocks are not registered,
// because the pool replaces their pages and a cached registration would refer to the old ones.
// The rendezvous scheme is the one in which no peer writes into this process.
std::vector<Setting> rdmaSettingsFor(const std::vector<std::string>& chosen) {
  std::string ports;
  for (const std::string& port : chosen) {
    ports += (ports.empty() ? "" : ",") + port;
  }
  std::vector<Setting> settings{
      {"TLS", "rc"},
      {.name = "NET_DEVICES", .value = ports, .fixed = true},
      {"ZCOPY_THRESH", "inf"},
      {"RCACHE_ENABLE", "n", /*optional=*/true},
      {"RNDV_THRESH", "inf"},
      // With these events, UCX 1.22 can crash while it releases the queue pair of a dead peer.
      // Without them, it keeps that queue pair until the worker ends.
      {"IB_ASYNC_EVENTS", "n", /*optional=*/true},
      {"RNDV_SCHEME", "get_zcopy"},
      {"KEEPALIVE_INTERVAL", "inf"},
  };
  // A cluster's administrators describe its fabric to NCCL. A negative value is NCCL's default.
  for (const auto& [of_nccl, name] : {std::pair{"NCCL_IB_GID_INDEX", "IB_GID_INDEX"},
                                      {"NCCL_IB_TC", "IB_TRAFFIC_CLASS"},
                                      {"NCCL_IB_SL", "IB_SL"}}) {
    const char* value = std::getenv(of_nccl);
    if (value == nullptr || std::isdigit(static_cast<unsigned char>(*value)) == 0) continue;
    settings.push_back({name, value, /*optional=*/true});
  }
  return settings;
}

// Why each: TCP eager is what survives kill -9 without leftovers; segments of one message avoid
// fragments; connecting must not block the progress thread; a stopped peer is ours to judge, so
// UCX has no timer for what it does not take (TCP_USER_TIMEOUT would count a full buffer as
// silence).
std::vector<Setting> settingsFor(const Config& config, const engine::Route& route) {
  const std::string segment = std::to_string(config.max_payload + 16 * 1024);
  std::vector<Setting> out{
      {"TLS", "tcp"},         {"TCP_TX_SEG_SIZE", segment},  {"TCP_RX_SEG_SIZE", segment},
      {"TCP_CONN_NB", "y"},   {"TCP_PUT_ENABLE", "n"},       {"TCP_MAX_NUM_EPS", "512"},
      {"RNDV_THRESH", "inf"}, {"KEEPALIVE_INTERVAL", "inf"},
  };
  out.push_back({.name = "NET_DEVICES",
                 .value = route.interface.empty() ? "all" : route.interface,
                 .fixed = !userHasSetDevices(config.rdma.host)});
  if (!route.address.empty()) {
    out.push_back({"TCP_AF_PRIO", tcp::familyOf(route.address) == AF_INET ? "inet" : "inet6"});
    out.push_back({"TCP_BRIDGE_ENABLE", "y", /*optional=*/true});
  }
  if (config.port != 0) {
    const std::string port = std::to_string(config.port);
    out.push_back({"TCP_PORT_RANGE", port + "-" + port});
  }
  // Within a host the kernel would let a connection queue 4 MiB and more, for every pair of ranks.
  // Less kernel time was seen with 1 MiB on a busy machine; not yet compared on a quiet one.
  // Between hosts the kernel's own tuning knows the path better.
  if (route.interface == "lo") {
    out.push_back({"TCP_SNDBUF", "1m"});
    out.push_back({"TCP_RCVBUF", "1m"});
  }
  return out;
}

// UCX does not take a port of which connections of an earlier process are still remembered.
constexpr std::chrono::seconds kPortFreeWithin{65};  // the kernel does so for 60 s

// Is that so, and nobody listens there?
bool lingers(std::uint16_t port) {
  const int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  const int yes = 1;
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_port = htons(port);
  const auto* any = reinterpret_cast<const sockaddr*>(&address);
  const bool bound = bind(fd, any, sizeof address) == 0;
  const bool out = !bound && setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes) == 0 &&
                   bind(fd, any, sizeof address) == 0;
  close(fd);
  return out;
}

// UCX aborts the process when it runs out of descriptors while it starts: look first.
void requireDescriptors(std::size_t rdma_ports = 0) {
  const std::size_t needed = 32 + 16 * rdma_ports;
  std::vector<int> taken;
  while (taken.size() < needed) {
    const int fd = open("/dev/null", O_RDONLY | O_CLOEXEC);
    if (fd < 0) break;
    taken.push_back(fd);
  }
  for (const int fd : taken) close(fd);
  if (taken.size() == needed) return;
  throw std::runtime_error(
      "papilio can not open its transport: too few file descriptors are left; raise the limit "
      "(ulimit -n), four per peer and " +
      std::to_string(needed) + " more are needed");
}

ContextPtr contextWith(std::vector<Setting> chosen, bool rendezvous = false) {
  // These mark a TCP connection as ours (own_sockets.hpp), so users cannot change them. UCX
  // converts the interval to clock ticks and back, and rounds down.
  for (const auto& [name, value] :
       {std::pair{"TCP_SYN_CNT", std::to_string(engine::kSynRetries)},
        {"TCP_KEEPIDLE", std::to_string(tcp::kKeepaliveAfter) + "s"},
        {"TCP_KEEPINTVL", std::to_string(engine::kKeepaliveEvery) + ".1s"},
        {"TCP_KEEPCNT", std::to_string(engine::kKeepalives)}}) {
    chosen.push_back({.name = name, .value = value, .fixed = true});
  }
  const tcp::Opening opening;
  loadLibrary();
  const SettingsPtr settings = settingsWith(chosen);
  ucp_params_t params{};
  params.field_mask =
      UCP_PARAM_FIELD_FEATURES | UCP_PARAM_FIELD_NAME | UCP_PARAM_FIELD_MT_WORKERS_SHARED;
  params.features = (rendezvous ? UCP_FEATURE_TAG : UCP_FEATURE_AM) | UCP_FEATURE_WAKEUP;
  params.mt_workers_shared = rendezvous ? 1 : 0;
  params.name = "papilio";
  ucp_context_h context = nullptr;
  check(library.ucp_init_version(kUcxMajor, kOldestUcxMinor, &params, settings.get(), &context),
        "opening a context");
  return ContextPtr(context);
}

}  // namespace

std::string version() {
  try {
    loadLibrary();
  } catch (const std::runtime_error&) {
    return "none";
  }
  return library.version;
}

ContextPtr openContext(const Config& config, const engine::Route& route) {
  requireDescriptors();
  return contextWith(settingsFor(config, route));
}

void requireRdma(const Config& config) {
  const RdmaHost& host = config.rdma.host;
  if (const std::string why = host.obstacle(); !why.empty()) throw std::runtime_error(why);
  requireDescriptors(host.activePorts().size());
  loadLibrary();
  if (!hasVerbs()) openContext(config, {});  // UCX may not have loaded its modules yet
  if (!hasVerbs()) {
    throw std::runtime_error("UCX " + library.version + " (" + library.path +
                             ") has no verbs support; install conda-forge's ucx or your vendor's, "
                             "and set RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY=true");
  }
}

ContextPtr openRdmaContext(const Config& config) {
  requireRdma(config);
  const RdmaHost& host = config.rdma.host;
  try {
    return contextWith(rdmaSettingsFor(host.activePorts()));
  } catch (const std::runtime_error& error) {
    throw std::runtime_error("UCX cannot use " + host.activePorts().front() +
                             ", which must be an InfiniBand or RoCE port with its rdma-core "
                             "provider installed (" +
                             error.what() + ")");
  }
}

ContextPtr openRendezvousContext(const std::string& gpu, bool device_memory,
                                 const std::optional<engine::Route>& over_tcp) {
  Config config;
  config.rdma = rdmaOfThisProcess();
  over_tcp ? requireDescriptors() : requireRdma(config);
  std::vector<Setting> settings =
      over_tcp ? settingsFor(config, *over_tcp) : rdmaSettingsFor(config.rdma.host.portsNear(gpu));
  for (Setting& setting : settings) {
    if (setting.name == "TLS" && device_memory) setting.value += ",cuda_copy";
    if (setting.name == "RNDV_THRESH") setting.value = "0";
    if (setting.name == "ZCOPY_THRESH") setting.value = "auto";  // the slabs are registered
  }
  if (over_tcp || !device_memory) return contextWith(settings, true);
  // Otherwise UCX would copy through the host where the card cannot access the GPU.
  settings.push_back({"IB_GPU_DIRECT_RDMA", "yes", /*optional=*/true});
  try {
    return contextWith(settings, true);
  } catch (const std::runtime_error& error) {
    throw std::runtime_error(
        "the card cannot access the GPU; load nvidia_peermem, or use a driver "
        "with DMA-BUF (" +
        std::string(error.what()) + ")");
  }
}

Listening openWorker(ucp_context_h context, std::uint16_t port, int events) {
  ucp_worker_params_t params{};
  params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE | UCP_WORKER_PARAM_FIELD_EVENT_FD;
  params.event_fd = events;
  params.thread_mode = UCS_THREAD_MODE_SERIALIZED;
  ucp_worker_h worker = nullptr;
  const tcp::Opening opening;
  const PortGuard guard;
  check(library.ucp_worker_create(context, &params, &worker),
        port == 0 ? "opening a worker (no usable network interface, or too few file "
                    "descriptors: ulimit -n)"
                  : "listening on port " + std::to_string(port) +
                        " (is it taken? PAPILIO_LISTEN chooses another one)");
  return {WorkerPtr(worker), opening.listening()};
}

void awaitPort(std::uint16_t port) {
  const auto end = std::chrono::steady_clock::now() + kPortFreeWithin;
  while (lingers(port) && std::chrono::steady_clock::now() < end) {
    std::this_thread::sleep_for(std::chrono::milliseconds(100));
  }
}

}  // namespace papilio::ucx
