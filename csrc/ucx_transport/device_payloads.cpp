#include "ucx_transport/device_payloads.hpp"

#include <cstring>

namespace papilio::ucx {

namespace {

ucs_memory_type_t typeOf(const DeviceArena& memory) {
  return memory.kind() == device::Kind::cuda ? UCS_MEMORY_TYPE_CUDA : UCS_MEMORY_TYPE_HOST;
}

}  // namespace

DevicePayloads::~DevicePayloads() {
  for (const auto& [data, piece] : pieces_) library.ucp_mem_unmap(context_, piece);
}

bool DevicePayloads::describe(const DeviceArena& memory, const std::byte* data,
                              ucp_request_param_t& param) {
  const auto piece = memory.pieceOf(data);
  auto it = pieces_.find(piece.data());
  if (it == pieces_.end()) {
    ucp_mem_map_params_t region{};
    region.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH |
                        UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
    region.address = piece.data();
    region.length = piece.size();
    region.memory_type = typeOf(memory);
    ucp_mem_h handle = nullptr;
    if (library.ucp_mem_map(context_, &region, &handle) != UCS_OK) return false;
    it = pieces_.emplace(piece.data(), handle).first;
  }
  param.op_attr_mask |= UCP_OP_ATTR_FIELD_MEMORY_TYPE | UCP_OP_ATTR_FIELD_MEMH;
  param.memory_type = typeOf(memory);
  param.memh = it->second;
  return true;
}

ucs_status_t DevicePayloads::fetch(PeerId from, Tag tag, std::span<const std::byte> header,
                                   void* descriptor, std::size_t bytes, DeviceArena& memory) {
  auto payload = memory.block(static_cast<std::uint32_t>(bytes));
  ucp_request_param_t param{};
  if (!payload || header.size() > kMaxEncodedHeader || !describe(memory, payload->data(), param)) {
    return UCS_ERR_REJECTED;  // its sender is told, and has its memory again
  }
  if (free_.empty()) free_.push_back(&fetches_.emplace_back());
  Fetch& fetch = *free_.back();
  free_.pop_back();
  fetch.owner = this;
  fetch.from = from;
  fetch.tag = tag;
  fetch.header_bytes = header.size();
  std::memcpy(fetch.header.data(), header.data(), header.size());
  fetch.payload = std::move(payload);
  param.op_attr_mask |=
      UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA | UCP_OP_ATTR_FIELD_DATATYPE;
  param.datatype = ucp_dt_make_contig(1);
  param.cb.recv_am = &DevicePayloads::onFetched;
  param.user_data = &fetch;
  const ucs_status_ptr_t request =
      library.ucp_am_recv_data_nbx(worker_, descriptor, fetch.payload->data(), bytes, &param);
  if (!UCS_PTR_IS_PTR(request)) end(fetch, UCS_PTR_STATUS(request) == UCS_OK);
  return UCS_OK;
}

void DevicePayloads::onFetched(void* request, ucs_status_t status, std::size_t,
                               void* raw) noexcept {
  auto& fetch = *static_cast<Fetch*>(raw);
  library.ucp_request_free(request);
  fetch.owner->end(fetch, status == UCS_OK);
}

void DevicePayloads::end(Fetch& fetch, bool whole) {
  const auto payload = std::move(fetch.payload);
  if (whole) deliver_(fetch.from, fetch.tag, {fetch.header.data(), fetch.header_bytes}, payload);
  free_.push_back(&fetch);
}

}  // namespace papilio::ucx
