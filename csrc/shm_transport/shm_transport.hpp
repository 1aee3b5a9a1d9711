// Data lane within a host: messages by reference through shared memory, everything else through
// another lane. Chosen per pair of processes when it connects.
//
// A message is an entry in a ring of the sender's segment, and its payload stays where the sender
// staged it until the receiver says that it has taken it. A killed sender leaves either a whole
// message or none; a frozen receiver keeps what is on its way to it, bounded by the engine's
// window.
#pragma once

#include <functional>
#include <memory>
#include <string>

#include "engine/transport.hpp"

namespace papilio::shm {

enum class Use : std::uint8_t {
  never,  // only the other lane
  near,   // with peers of the same host, where it works
  only,   // peers that can not be reached through shared memory are not reached
};

struct Config {
  ProcessId self;
  std::string host_id;  // equal for processes that share a kernel and a pid namespace
  Use use = Use::near;
  // A peer without another lane has mapped this process by then, or it is out of reach.
  Duration opens_within = 10s;
  std::function<void(const std::string&)> log;
};

// Opens the other lane, which reports to that observer; may throw std::runtime_error.
using TransportOpener =
    std::function<std::unique_ptr<engine::Transport>(engine::TransportObserver&)>;

// Puts shared memory in front of what `other` opens, which is not called for Use::only. One of the
// two is enough: without a segment of this process the other lane takes everything, and where that
// can not be opened or breaks, peers that share memory stay. std::runtime_error: there is neither.
std::unique_ptr<engine::Transport> makeTransport(Config config, engine::TransportObserver& observer,
                                                 const TransportOpener& other);

}  // namespace papilio::shm
