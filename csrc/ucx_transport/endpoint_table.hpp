// The endpoints of one worker and their life: open, failed, closing, closed.
#pragma once

#include <cstddef>
#include <deque>
#include <optional>
#include <span>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "engine/transport.hpp"
#include "ucx_transport/library.hpp"

namespace papilio::ucx {

using engine::PeerId;

class EndpointTable {
 public:
  // Messages of that process are its from now on.
  void know(PeerId peer, ProcessId process) { by_process_[process] = {peer}; }
  // Throws std::runtime_error when UCX refuses the address.
  void open(ucp_worker_h worker, PeerId peer, std::span<const std::byte> address);
  // From now on get() gives another endpoint: a second connection to the same address, or the one
  // before this, if that is still good. False: the peer has no open one, or the second
  // connection is not established yet. It never will be if the peer is behind NAT.
  bool detour(PeerId peer);
  // nullptr when there is no transport (any more).
  ucp_ep_h get(PeerId peer) const;
  struct Way {
    std::string transport;  // "tcp"
    std::string device;     // "eth0"
  };
  std::optional<Way> wayTo(PeerId peer) const;
  // Who a message comes from.
  const PeerId* peerOf(ProcessId process);
  bool heard(ProcessId process) const;
  // No sends from now on; the endpoint stays until it fails or closeAll().
  void retire(PeerId peer);
  // Tears the endpoint down; pending sends complete soon, with an error.
  void close(PeerId peer);
  void closeAll();
  // Frees finished close operations. True: none is under way.
  bool reap();
  // Peers whose last endpoint failed since the last call, and why. Closes them.
  std::vector<std::pair<PeerId, std::string>> takeFailures();
  // True once after new connections, from here or to here.
  bool takeConnected() { return std::exchange(connected_, false); }
  bool hasFailures() const { return !failures_.empty(); }

 private:
  enum class State : std::uint8_t { none, open, retired, failed, closed };
  struct Entry {
    EndpointTable* table = nullptr;
    PeerId peer;
    State state = State::none;
    ucp_worker_h worker = nullptr;
    ucp_ep_h ep = nullptr;
    ucs_status_ptr_t probe = nullptr;  // an empty message, which completes once it is connected
    std::vector<std::byte> address;
    Entry* spare = nullptr;  // the other way to the peer
  };
  Entry& create(ucp_worker_h worker, PeerId peer, std::span<const std::byte> address);
  static void onError(void* entry, ucp_ep_h ep, ucs_status_t status) noexcept;
  static bool usable(Entry* entry);
  void closeEntry(Entry& entry);
  Entry* find(PeerId peer);

  std::deque<Entry> entries_;  // stable addresses: UCX holds pointers to them
  std::unordered_map<PeerId, Entry*> by_peer_;
  struct Sender {
    PeerId peer;
    bool heard = false;  // a connection from there exists
  };
  std::unordered_map<ProcessId, Sender> by_process_;
  std::vector<ucs_status_ptr_t> closing_;
  bool connected_ = false;
  std::vector<std::pair<Entry*, std::string>> failures_;
};

}  // namespace papilio::ucx
