// The transport over UCX. It uses eager active messages, one worker per route, and one endpoint per
// peer process. A pair that moves large payloads over TCP also gets a stream (streams.hpp). A pair
// with RDMA cards gets a second endpoint, which it prefers (rdma_links.hpp).
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string>

#include "engine/transport.hpp"
#include "ucx_transport/port_guard.hpp"
#include "ucx_transport/rdma_host.hpp"

namespace papilio::ucx {

enum class RdmaUse : std::uint8_t { off, other_hosts, all_peers };

struct RdmaConfig {
  RdmaUse use = RdmaUse::off;
  RdmaHost host;
  // Opening many cards can take seconds, which is better spent before the first handshake.
  bool expects_other_hosts = false;
};

// Reads the host and the environment. Throws std::invalid_argument for an invalid PAPILIO_RDMA.
RdmaConfig rdmaOfThisProcess();

struct Config {
  ProcessId self;
  std::uint32_t max_payload = 256 * 1024;  // bytes of the largest message
  std::string net_devices;                 // for peers without a route; empty: all
  std::uint16_t port = 0;                  // to listen on; 0: any free one
  std::string announce;                    // "address:port" by which others reach it, if elsewhere
  std::function<void(const std::string&)> log;
  std::function<void(const std::string&)> warn;
  std::string name;  // of this process, ending with its host: "rank 3 on node7"
  RdmaConfig rdma;
  bool socket_threads = false;  // see tcp_transport/socket_threads.hpp
  Signer signer;                // the same for all processes of the job
};

// Opens context and worker. All calls, the destructor included, belong to one thread. Throws
// std::runtime_error that says what failed and what to look at. A setting that the user made
// through a UCX_* environment variable is left alone.
std::unique_ptr<engine::Transport> makeTransport(Config config,
                                                 engine::TransportObserver& observer);

// Sends a message over RDMA to this process, and returns what UCX chose ("rc_mlx5/mlx5_0:1").
// Throws std::runtime_error with the obstacle and its remedy.
std::string probeRdma(const Config& config);

// "1.22.0", of the library that is loaded.
std::string version();

}  // namespace papilio::ucx
