// The active messages that UCX is sending, on any worker.
#pragma once

#include <array>
#include <deque>
#include <functional>
#include <vector>

#include "core/wire.hpp"
#include "ucx_transport/message.hpp"
#include "ucx_transport/worker.hpp"

namespace papilio::ucx {

using engine::PeerId;

class Sends {
 public:
  // Runs when UCX no longer reads the payload, possibly inside post(). It must not throw.
  using Done = std::function<void(PeerId, Tag, engine::SendToken, bool ok)>;

  Sends(ProcessId self, Done done) : self_(self), done_(std::move(done)) {}
  ~Sends();
  Sends(const Sends&) = delete;
  Sends& operator=(const Sends&) = delete;

  // Returns false, and does not call `done`, if UCX refuses the message. The header
  // has at most kMaxEncodedHeader bytes.
  bool post(ucp_ep_h ep, PeerId peer, const Message& message);
  std::size_t pending() const { return slots_.size() - free_.size(); }

 private:
  struct Slot {
    Sends* owner = nullptr;
    PeerId peer;
    Tag tag;
    engine::SendToken token = 0;
    std::array<std::byte, sizeof(Preamble) + kMaxEncodedHeader> header;
  };
  Slot& takeSlot(PeerId peer, const Message& message);
  static void onSent(void* request, ucs_status_t status, void* raw) noexcept;

  const ProcessId self_;
  const Done done_;
  std::deque<Slot> slots_;  // stable addresses: UCX reads headers out of them
  std::vector<Slot*> free_;
};

}  // namespace papilio::ucx
