// Payloads in the memory of devices: that memory as UCX knows it, and messages whose payload is
// fetched from the sender's device into one of this process.
#pragma once

#include <array>
#include <cstddef>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "core/wire.hpp"
#include "engine/transport.hpp"
#include "ucx_transport/library.hpp"
#include "ucx_transport/message.hpp"

namespace papilio::ucx {

using engine::DeviceArena;
using engine::DevicePayload;
using engine::PeerId;

class DevicePayloads {
 public:
  // Must not throw.
  using Deliver = std::function<void(PeerId from, Tag tag, std::span<const std::byte> header,
                                     const DevicePayload& payload)>;
  DevicePayloads(ucp_context_h context, ucp_worker_h worker, Deliver deliver)
      : context_(context), worker_(worker), deliver_(std::move(deliver)) {}
  ~DevicePayloads();
  DevicePayloads(const DevicePayloads&) = delete;
  DevicePayloads& operator=(const DevicePayloads&) = delete;

  // Says in `param` what memory `data` is in. False: UCX can not use it.
  bool describe(const DeviceArena& memory, const std::byte* data, ucp_request_param_t& param);
  // Inside UCX's callback, for a message whose payload waits at its sender; what to answer there.
  ucs_status_t fetch(PeerId from, Tag tag, std::span<const std::byte> header, void* descriptor,
                     std::size_t bytes, DeviceArena& memory);
  // Payloads on their way here.
  std::size_t open() const { return fetches_.size() - free_.size(); }

 private:
  struct Fetch {
    DevicePayloads* owner = nullptr;
    PeerId from;
    Tag tag;
    std::array<std::byte, kMaxEncodedHeader> header;
    std::size_t header_bytes = 0;
    DevicePayload payload;
  };
  static void onFetched(void* request, ucs_status_t status, std::size_t bytes,
                        void* fetch) noexcept;
  void end(Fetch& fetch, bool whole);

  ucp_context_h context_;
  ucp_worker_h worker_;
  const Deliver deliver_;
  std::map<const std::byte*, ucp_mem_h> pieces_;  // registered; by their beginning
  std::deque<Fetch> fetches_;                     // stable addresses: UCX holds pointers to them
  std::vector<Fetch*> free_;
};

}  // namespace papilio::ucx
