#include "ucx_transport/worker.hpp"

#include "tcp_transport/sockets.hpp"
#include "ucx_transport/address_choice.hpp"

namespace papilio::ucx {

namespace {

// A handshake has room for twice as much, which includes the other addresses.
constexpr std::size_t kMaxRdmaAddress = 4096;

Bytes addressOfWorker(ucp_worker_h worker) {
  ucp_address_t* address = nullptr;
  std::size_t size = 0;
  check(library.ucp_worker_get_address(worker, &address, &size), "getting the worker's address");
  const auto* bytes = reinterpret_cast<const std::byte*>(address);
  Bytes out(bytes, bytes + size);
  library.ucp_worker_release_address(worker, address);
  return out;
}

}  // namespace

Worker::Worker(const Config& config, Fabric fabric, const engine::Route& route, int events,
               Receive receive)
    : route_(route), receive_(std::move(receive)) {
  const AddressChoice choice(route_);
  const bool tcp = fabric == Fabric::tcp;
  context_ = tcp ? openContext(config, route_) : openRdmaContext(config);
  listening_ = openWorker(context_.get(), tcp ? config.port : 0, events);
  address_ = {orderOf(sockets()), addressOfWorker(get()), {}};
  if (!tcp && address_.own.size() > kMaxRdmaAddress) {
    throw std::runtime_error(
        "there are too many RDMA ports; select some with PAPILIO_UCX_NET_DEVICES");
  }
  if (tcp && !config.announce.empty()) {
    address_.announced = announcedAs(config.announce, address_.own, sockets());
  }
  ucp_am_handler_param_t handler{};
  handler.field_mask = UCP_AM_HANDLER_PARAM_FIELD_ID | UCP_AM_HANDLER_PARAM_FIELD_CB |
                       UCP_AM_HANDLER_PARAM_FIELD_ARG;
  handler.id = kMessageId;
  handler.cb = &Worker::onReceive;
  handler.arg = this;
  check(library.ucp_worker_set_am_recv_handler(get(), &handler), "setting the receive handler");
}

ucs_status_t Worker::onReceive(void* self, const void* header, std::size_t header_size, void* data,
                               std::size_t size, const ucp_am_recv_param_t* param) noexcept {
  // This transport sends only eager messages. In a rendezvous, `data` would not be the payload.
  if ((param->recv_attr & UCP_AM_RECV_ATTR_FLAG_RNDV) != 0) return UCS_ERR_REJECTED;
  static_cast<Worker*>(self)->receive_({static_cast<const std::byte*>(header), header_size},
                                       {static_cast<const std::byte*>(data), size});
  return UCS_OK;
}

}  // namespace papilio::ucx
