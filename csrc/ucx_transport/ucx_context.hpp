// Owners of UCX's C objects.
#pragma once

#include <sys/socket.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>
#include <vector>

#include "ucx_transport/library.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::ucx {

inline void check(ucs_status_t status, const std::string& what) {
  if (status != UCS_OK) {
    throw std::runtime_error("UCX: " + what + ": " + library.ucs_status_string(status) +
                             "; PAPILIO_UCX_LOG_LEVEL=info shows more");
  }
}

struct ContextDeleter {
  void operator()(ucp_context* context) const { library.ucp_cleanup(context); }
};
struct WorkerDeleter {
  void operator()(ucp_worker* worker) const { library.ucp_worker_destroy(worker); }
};
using ContextPtr = std::unique_ptr<ucp_context, ContextDeleter>;
using WorkerPtr = std::unique_ptr<ucp_worker, WorkerDeleter>;

inline constexpr unsigned kMessageId = 1;  // of all active messages

// Waits, for about a minute at most, until the kernel has forgotten the connections that an earlier
// process had on this port.
void awaitPort(std::uint16_t port);
ContextPtr openContext(const Config& config, const engine::Route& route);
// These throw std::runtime_error with the obstacle and its remedy.
void requireRdma(const Config& config);
ContextPtr openRdmaContext(const Config& config);
// For rendezvous_route.hpp, whose workers run on several threads. `gpu` is a PCI address.
ContextPtr openRendezvousContext(const std::string& gpu, bool device_memory,
                                 const std::optional<engine::Route>& over_tcp);
struct Listening {
  WorkerPtr worker;
  std::vector<sockaddr_storage> sockets;
};
// `port`: 0 for any. The worker's events show at the epoll `events`, with null as their data.
Listening openWorker(ucp_context_h context, std::uint16_t port, int events);

}  // namespace papilio::ucx
