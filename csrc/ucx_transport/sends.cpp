#include "ucx_transport/sends.hpp"

#include <algorithm>
#include <cstring>

namespace papilio::ucx {

Sends::~Sends() {
  // UCX may still read the headers of sends that did not drain.
  if (pending() != 0) static_cast<void>(new std::deque<Slot>(std::move(slots_)));
}

bool Sends::post(ucp_ep_h ep, PeerId peer, const Message& message) {
  ucp_request_param_t param{};
  param.op_attr_mask = UCP_OP_ATTR_FIELD_CALLBACK | UCP_OP_ATTR_FIELD_USER_DATA |
                       UCP_OP_ATTR_FIELD_FLAGS | UCP_OP_ATTR_FIELD_DATATYPE |
                       UCP_OP_ATTR_FIELD_MEMORY_TYPE;
  param.memory_type = UCS_MEMORY_TYPE_HOST;
  param.flags = UCP_AM_SEND_FLAG_EAGER;
  Slot& slot = takeSlot(peer, message);
  param.datatype = ucp_dt_make_contig(1);
  param.cb.send = &Sends::onSent;
  param.user_data = &slot;
  const ucs_status_ptr_t request = library.ucp_am_send_nbx(
      ep, kMessageId, slot.header.data(), sizeof(Preamble) + message.header.size(),
      message.payload.data(), message.payload.size(), &param);
  if (UCS_PTR_IS_PTR(request)) return true;
  free_.push_back(&slot);
  if (UCS_PTR_IS_ERR(request)) return false;
  done_(peer, message.tag, message.token, true);
  return true;
}

Sends::Slot& Sends::takeSlot(PeerId peer, const Message& message) {
  if (free_.empty()) free_.push_back(&slots_.emplace_back());
  Slot& slot = *free_.back();
  free_.pop_back();
  slot.owner = this;
  slot.peer = peer;
  slot.tag = message.tag;
  slot.token = message.token;
  const Preamble preamble{self_, message.tag};
  std::memcpy(slot.header.data(), &preamble, sizeof preamble);
  std::ranges::copy(message.header, slot.header.data() + sizeof preamble);
  return slot;
}

void Sends::onSent(void* request, ucs_status_t status, void* raw) noexcept {
  Slot& slot = *static_cast<Slot*>(raw);
  slot.owner->free_.push_back(&slot);
  library.ucp_request_free(request);
  slot.owner->done_(slot.peer, slot.tag, slot.token, status == UCS_OK);
}

}  // namespace papilio::ucx
