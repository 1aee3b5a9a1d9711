// The processes that this engine knows, and the control messages that it sends to them.
#pragma once

#include <deque>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "engine/context.hpp"
#include "engine/peers/peer_link.hpp"

namespace papilio::engine {

class PeerTable {
 public:
  explicit PeerTable(EngineContext& context) : context_(context) {}

  // Starts to connect if the process is new. A record that cannot be dialed gives a peer that is
  // down.
  PeerId peerFor(const std::string& record);
  PeerLink& operator[](PeerId id) { return peers_[id.value]; }
  const PeerLink& operator[](PeerId id) const { return peers_[id.value]; }
  auto begin() { return peers_.begin(); }
  auto end() { return peers_.end(); }
  std::size_t size() const { return peers_.size(); }
  void clear() { peers_.clear(); }

  void sendControl(PeerId to, const ControlMessage& message);
  void ping(PeerId to);

  // See Engine::reachable().
  std::pair<std::size_t, std::size_t> reachable(const std::vector<std::string>& records) const;
  std::vector<PeerInfo> peersOf(const GroupRuntime& group) const;

 private:
  static constexpr Duration kConnectLimit = std::chrono::minutes(10);

  EngineContext& context_;
  std::deque<PeerLink> peers_;  // by PeerId
  std::map<std::string, PeerId> peer_by_record_;
};

}  // namespace papilio::engine
