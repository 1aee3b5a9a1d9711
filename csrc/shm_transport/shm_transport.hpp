// The transport within a host. It passes messages by reference through shared memory, and reaches
// all other peers through another transport. Each pair of processes chooses when it connects.
//
// A message is an entry in a ring of the sender's segment. Its payload stays where the sender
// staged it until the receiver reports that it has taken it. A killed sender leaves either a whole
// message or none. A frozen receiver retains the messages sent to it, up to the engine's window.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "engine/transport.hpp"

namespace papilio::shm {

enum class Use : std::uint8_t {
  never,  // only the other transport
  near,   // with peers of the same host, where it works
  only,   // peers that can not be reached through shared memory are not reached
};

struct Config {
  ProcessId self;
  std::string host_id;  // equal for processes that share a kernel and a pid namespace
  Use use = Use::near;
  // A peer without another transport has mapped this process by then, or it is out of reach.
  Duration opens_within = 10s;
  std::function<void(const std::string&)> log;
};

// Opens the other transport, which reports to that observer; may throw std::runtime_error.
using TransportOpener =
    std::function<std::unique_ptr<engine::Transport>(engine::TransportObserver&)>;

// Puts shared memory in front of the transport that `other` opens; `other` is not called for
// Use::only. Either suffices: without a segment, the other transport carries everything, and if
// that fails, peers that share memory remain reachable. Throws std::runtime_error if there is
// neither.
std::unique_ptr<engine::Transport> makeTransport(Config config, engine::TransportObserver& observer,
                                                 const TransportOpener& other);

}  // namespace papilio::shm
