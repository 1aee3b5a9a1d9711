#include "ucx_transport/endpoint_table.hpp"

#include <array>

#include "ucx_transport/ucx_context.hpp"

namespace papilio::ucx {

void EndpointTable::open(ucp_worker_h worker, PeerId peer, std::span<const std::byte> address) {
  by_peer_[peer] = &create(worker, peer, address);
}

EndpointTable::Entry& EndpointTable::create(ucp_worker_h worker, PeerId peer,
                                            std::span<const std::byte> address) {
  Entry& entry = entries_.emplace_back();
  entry.table = this;
  entry.peer = peer;
  entry.worker = worker;
  entry.address.assign(address.begin(), address.end());
  ucp_ep_params_t params{};
  params.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE |
                      UCP_EP_PARAM_FIELD_ERR_HANDLER;
  params.address = reinterpret_cast<const ucp_address_t*>(address.data());
  params.err_mode = UCP_ERR_HANDLING_MODE_PEER;
  params.err_handler.cb = &EndpointTable::onError;
  params.err_handler.arg = &entry;
  check(library.ucp_ep_create(worker, &params, &entry.ep), "connecting to a peer");
  connected_ = true;
  entry.state = State::open;
  return entry;
}

bool EndpointTable::detour(PeerId peer) {
  Entry* now = find(peer);
  if (now == nullptr || now->state != State::open) return false;
  if (now->spare == nullptr || now->spare->state != State::open) {
    now->spare = &create(now->worker, peer, now->address);
    const ucp_request_param_t none{};
    now->spare->probe =
        library.ucp_am_send_nbx(now->spare->ep, kMessageId, nullptr, 0, nullptr, 0, &none);
  }
  if (!usable(now->spare)) return false;
  by_peer_[peer] = now->spare;
  now->spare->spare = now;
  return true;
}

bool EndpointTable::usable(Entry* entry) {
  if (entry == nullptr || entry->state != State::open) return false;
  if (UCS_PTR_IS_PTR(entry->probe) && library.ucp_request_check_status(entry->probe) == UCS_OK) {
    library.ucp_request_free(std::exchange(entry->probe, nullptr));
  }
  return entry->probe == nullptr;
}

void EndpointTable::onError(void* raw, ucp_ep_h, ucs_status_t status) noexcept {
  auto& entry = *static_cast<Entry*>(raw);
  // Only noted here: UCX does not allow closing inside its callback. The status does not tell a
  // dead process from a broken path, so nobody branches on it.
  if (entry.state != State::open && entry.state != State::retired) return;
  entry.state = State::failed;
  entry.table->failures_.emplace_back(&entry, library.ucs_status_string(status));
}

EndpointTable::Entry* EndpointTable::find(PeerId peer) {
  const auto it = by_peer_.find(peer);
  return it == by_peer_.end() ? nullptr : it->second;
}

ucp_ep_h EndpointTable::get(PeerId peer) const {
  const auto it = by_peer_.find(peer);
  if (it == by_peer_.end() || it->second->state != State::open) return nullptr;
  return it->second->ep;
}

std::optional<EndpointTable::Way> EndpointTable::wayTo(PeerId peer) const {
  ucp_ep_h ep = get(peer);
  if (ep == nullptr) return std::nullopt;
  std::array<ucp_transport_entry_t, 4> entries{};
  ucp_ep_attr_t attributes{};
  attributes.field_mask = UCP_EP_ATTR_FIELD_TRANSPORTS;
  attributes.transports.entries = entries.data();
  attributes.transports.num_entries = entries.size();
  attributes.transports.entry_size = sizeof(ucp_transport_entry_t);
  if (library.ucp_ep_query(ep, &attributes) != UCS_OK || attributes.transports.num_entries == 0) {
    return std::nullopt;
  }
  return Way{entries[0].transport_name, entries[0].device_name};
}

const PeerId* EndpointTable::peerOf(ProcessId process) {
  const auto it = by_process_.find(process);
  if (it == by_process_.end()) return nullptr;
  if (!std::exchange(it->second.heard, true)) connected_ = true;
  return &it->second.peer;
}

bool EndpointTable::heard(ProcessId process) const {
  const auto it = by_process_.find(process);
  return it != by_process_.end() && it->second.heard;
}

void EndpointTable::retire(PeerId peer) {
  for (Entry& entry : entries_) {
    if (entry.peer == peer && entry.state == State::open) entry.state = State::retired;
  }
}

void EndpointTable::close(PeerId peer) {
  for (Entry& entry : entries_) {
    if (entry.peer == peer) closeEntry(entry);
  }
}

void EndpointTable::closeEntry(Entry& entry) {
  if (entry.ep == nullptr || entry.state == State::closed) return;
  entry.state = State::closed;
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS;
  param.flags = UCP_EP_CLOSE_FLAG_FORCE;
  const ucs_status_ptr_t request = library.ucp_ep_close_nbx(entry.ep, &param);
  if (UCS_PTR_IS_PTR(request)) closing_.push_back(request);
  if (UCS_PTR_IS_PTR(entry.probe)) library.ucp_request_free(std::exchange(entry.probe, nullptr));
}

void EndpointTable::closeAll() {
  for (auto& entry : entries_) closeEntry(entry);
}

bool EndpointTable::reap() {
  std::erase_if(closing_, [](ucs_status_ptr_t request) {
    if (library.ucp_request_check_status(request) == UCS_INPROGRESS) return false;
    library.ucp_request_free(request);
    return true;
  });
  return closing_.empty();
}

std::vector<std::pair<PeerId, std::string>> EndpointTable::takeFailures() {
  std::vector<std::pair<PeerId, std::string>> out;
  for (const auto& [entry, why] : std::exchange(failures_, {})) {
    closeEntry(*entry);
    if (find(entry->peer) != entry) continue;  // nothing goes there any more
    Entry* spare = entry->spare;
    if (usable(spare)) {
      by_peer_[entry->peer] = spare;
    } else {
      out.emplace_back(entry->peer, why);
    }
  }
  return out;
}

}  // namespace papilio::ucx
