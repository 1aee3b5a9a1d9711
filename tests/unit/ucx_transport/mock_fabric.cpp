#include "ucx_transport/mock_fabric.hpp"

#include <poll.h>

#include <array>
#include <cstring>
#include <map>
#include <string_view>

#include "ucx_transport/library.hpp"

namespace papilio::ucx::testing {

namespace {

struct {
  MockFabric* fabric = nullptr;
  Library real;
  bool opens_rdma = false;
  std::map<ucp_worker_h, bool> is_rdma;
  std::map<ucp_ep_h, ucp_err_handler_t> endpoints;
  // The settings that UCX's verbs module registers, as far as they are looked for.
  std::array<ucs_config_field_t, 2> inner{};
  std::array<ucs_config_field_t, 2> outer{};
  ucs_config_global_list_entry_t module{};
} mock;

ucs_status_t mockModify(ucp_config_t* config, const char* name, const char* value) {
  const std::string_view setting(name);
  if (setting == "IB_TRAFFIC_CLASS") mock.fabric->traffic_class = value;
  if (setting == "TLS") {
    mock.opens_rdma = std::string_view(value) == "rc";
    if (mock.opens_rdma) value = "tcp";
  } else if (setting == "NET_DEVICES" && mock.opens_rdma && std::string_view(value) != "all") {
    mock.fabric->devices = value;
    value = mock.fabric->rejects_cards ? "missing" : "lo";
  }
  return mock.real.ucp_config_modify(config, name, value);
}

ucs_status_t mockWorker(ucp_context_h context, const ucp_worker_params_t* params,
                        ucp_worker_h* out) {
  const ucs_status_t status = mock.real.ucp_worker_create(context, params, out);
  mock.is_rdma[*out] = mock.opens_rdma;
  return status;
}

ucs_status_t mockEndpoint(ucp_worker_h worker, const ucp_ep_params_t* params, ucp_ep_h* out) {
  if (mock.is_rdma[worker] && !mock.fabric->resolves_addresses) {
    poll(nullptr, 0, 210);
    ++mock.fabric->timeouts;
    return UCS_ERR_ENDPOINT_TIMEOUT;
  }
  const ucs_status_t status = mock.real.ucp_ep_create(worker, params, out);
  mock.endpoints.erase(*out);
  if (mock.is_rdma[worker]) mock.endpoints[*out] = params->err_handler;
  return status;
}

ucs_status_t mockQuery(ucp_ep_h ep, ucp_ep_attr_t* out) {
  const ucs_status_t status = mock.real.ucp_ep_query(ep, out);
  if (mock.endpoints.contains(ep)) out->transports.entries[0] = {"rc_mock", "card0:1"};
  return status;
}

ucs_status_ptr_t mockSend(ucp_ep_h ep, unsigned id, const void* header, std::size_t header_size,
                          const void* data, std::size_t size, const ucp_request_param_t* param) {
  if (mock.endpoints.contains(ep) && mock.fabric->loses) {
    Preamble preamble;
    std::memcpy(&preamble, header, sizeof preamble);
    if (mock.fabric->loses(preamble.tag)) {
      ++mock.fabric->lost;
      return nullptr;
    }
  }
  return mock.real.ucp_am_send_nbx(ep, id, header, header_size, data, size, param);
}

void registerVerbsModule() {
  mock.inner[0].name = "TRAFFIC_CLASS";
  mock.inner[0].dfl_value = "auto";
  mock.outer[0].name = "IB_";
  mock.outer[0].dfl_value = "";
  mock.outer[0].parser.read = library.ucs_config_sscanf_table;
  mock.outer[0].parser.arg = mock.inner.data();
  mock.module.name = "mock";
  mock.module.prefix = "RC_MOCK_";
  mock.module.table = mock.outer.data();
  ucs_list_insert_after(library.tables->prev, &mock.module.list);
}

}  // namespace

MockFabric::MockFabric() {
  loadLibrary();
  mock = {};
  mock.fabric = this;
  mock.real = library;
  registerVerbsModule();
  library.ucp_config_modify = mockModify;
  library.ucp_worker_create = mockWorker;
  library.ucp_ep_create = mockEndpoint;
  library.ucp_ep_query = mockQuery;
  library.ucp_am_send_nbx = mockSend;
}

MockFabric::~MockFabric() {
  ucs_list_del(&mock.module.list);
  library = mock.real;
}

void MockFabric::failEndpoints() {
  for (const auto& [ep, handler] : mock.endpoints) {
    handler.cb(handler.arg, ep, UCS_ERR_ENDPOINT_TIMEOUT);
  }
}

}  // namespace papilio::ucx::testing
