// A UCX context with its one worker, which listens on one route. A process starts with a worker on
// loopback, and opens others only for peers on other hosts.
// One more worker, without a route, serves all RDMA cards.
#pragma once

#include <functional>
#include <span>

#include "ucx_transport/transport_address.hpp"
#include "ucx_transport/ucx_context.hpp"

namespace papilio::ucx {

enum class Fabric : std::uint8_t { tcp, rdma };

class Worker {
 public:
  // Handles an active message, and must not throw.
  using Receive =
      std::function<void(std::span<const std::byte> header, std::span<const std::byte> payload)>;

  // The route's address may be empty. Events show at the epoll `events`. Throws std::runtime_error.
  Worker(const Config& config, Fabric fabric, const engine::Route& route, int events,
         Receive receive);
  Worker(const Worker&) = delete;
  Worker& operator=(const Worker&) = delete;

  ucp_worker_h get() const { return listening_.worker.get(); }
  const engine::Route& route() const { return route_; }
  const TransportAddress& address() const { return address_; }
  std::span<const sockaddr_storage> sockets() const { return listening_.sockets; }

 private:
  static ucs_status_t onReceive(void* self, const void* header, std::size_t header_size, void* data,
                                std::size_t size, const ucp_am_recv_param_t* param) noexcept;

  const engine::Route route_;
  const Receive receive_;
  ContextPtr context_;
  Listening listening_;
  TransportAddress address_;
};

}  // namespace papilio::ucx
