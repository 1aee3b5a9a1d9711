// Checks RDMA without a job, by sending a message to this process with the settings of a job.
#include <poll.h>
#include <sys/epoll.h>

#include <chrono>

#include "engine/descriptor.hpp"
#include "ucx_transport/endpoint_table.hpp"
#include "ucx_transport/sends.hpp"
#include "ucx_transport/settings.hpp"

namespace papilio::ucx {

namespace {

bool progressUntil(Worker& worker, const std::function<bool()>& done) {
  const auto end = std::chrono::steady_clock::now() + std::chrono::seconds(5);
  while (!done() && std::chrono::steady_clock::now() < end) {
    if (library.ucp_worker_progress(worker.get()) == 0) poll(nullptr, 0, 1);
  }
  return done();
}

}  // namespace

std::string probeRdma(const Config& config) {
  if (config.rdma.use == RdmaUse::off) throw std::runtime_error("PAPILIO_RDMA is off");
  const engine::Descriptor events(epoll_create1(EPOLL_CLOEXEC));
  const PeerId self{0};
  bool arrived = false;
  const auto receive = [&](auto&&...) { arrived = true; };
  Sends sends(config.self, [](auto...) {});
  EndpointTable endpoints;
  Worker worker(config, Fabric::rdma, {}, events.get(), receive);
  endpoints.open(worker.get(), self, worker.address().own);
  if (ucp_ep_h ep = endpoints.get(self); ep != nullptr && sends.post(ep, self, {})) {
    progressUntil(worker, [&] { return arrived; });
  }
  const auto way = endpoints.wayTo(self);
  endpoints.closeAll();
  progressUntil(worker, [&] { return endpoints.reap() && sends.pending() == 0; });
  if (arrived && way) return way->transport + "/" + way->device;
  throw std::runtime_error(
      "a message from this host to itself did not arrive over RDMA; check the card's address, or "
      "select another card with PAPILIO_UCX_NET_DEVICES");
}

}  // namespace papilio::ucx
