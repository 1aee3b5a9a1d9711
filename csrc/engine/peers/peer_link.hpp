// What the engine knows of one peer process, and what of ours is on its way there.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "core/ids.hpp"
#include "engine/control_plane.hpp"
#include "engine/group/runtime.hpp"
#include "engine/peers/frame_order.hpp"
#include "engine/peers/goodput.hpp"
#include "engine/peers/pending_sockets.hpp"
#include "engine/peers/transport_log.hpp"
#include "engine/transport.hpp"
#include "fault/membership/departure.hpp"
#include "fault/report.hpp"

namespace papilio::engine {

// The way to a peer and back: the least of the pings of the last minute. A busy process answers
// later, one that starts much later, and what is sent over a slow link stands in the way.
class RoundTrip {
 public:
  void add(Duration took) { last_[added_++ % last_.size()] = took; }
  Duration least() const {  // zero: unknown
    const std::span known(last_.data(), std::min(added_, last_.size()));
    return known.empty() ? Duration::zero() : *std::min_element(known.begin(), known.end());
  }

 private:
  std::array<Duration, 64> last_{};
  std::size_t added_ = 0;
};

struct PeerLink {
  enum class State : std::uint8_t { connecting, up, down };

  void markDown(Reason reason, const std::string& detail) {
    state = State::down;
    transport_open = false;
    down_reason = reason;
    down_detail = detail;
    leaves.clear();
    sockets.clear();
  }

  PeerId id;
  std::string record;
  State state = State::connecting;
  bool said_goodbye = false;
  bool linked = false;     // its data goes over EngineContext::links
  bool forgotten = false;  // by the control plane
  bool transport_open = false;
  bool dirty = false;    // a group may have something to send
  bool starved = false;  // waits for staging memory
  bool ahead = false;    // a group has something to send when the engine is idle
  Reason down_reason = Reason::none;
  std::string down_detail;
  PeerHello hello;
  RoundTrip rtt;
  Time last_seen{};
  Time pinged{};
  Goodput goodput;
  FrameOrder frames;
  TransportLog transport_log;
  PendingSockets sockets;
  std::uint64_t got = 0;      // of our messages, by its newest ping
  fault::EarlyLeaves leaves;  // that its data has not caught up with
  Time mute{};                // nothing was heard when this rank left a group: then it waits once
  std::uint32_t in_flight = 0;
  std::uint64_t in_flight_bytes = 0;
  std::size_t next_group = 0;     // round robin
  std::uint32_t early_joins = 0;  // for groups that do not exist here yet
  GroupId went_on_from;           // the last such group that it left for its next view
  std::vector<std::pair<GroupRuntime*, Rank>> groups;
};

}  // namespace papilio::engine
