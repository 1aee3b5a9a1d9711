// The processes that this engine knows, and the control messages that it sends to them.
#pragma once

#include <list>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "engine/context.hpp"
#include "engine/peers/peer_link.hpp"

namespace papilio::engine {

class PeerTable {
 public:
  explicit PeerTable(EngineContext& context);

  // Starts to connect if the process is new. A record that cannot be dialed gives a peer that is
  // down.
  PeerId peerFor(const std::string& record);
  bool isUp(const std::string& record) const;
  // Frees the entry once no group has it. Its id is never reused, and then names a peer that is
  // down, because timers and queues may still hold it.
  void forget(PeerId id);
  PeerLink& operator[](PeerId id) { return *by_id_[id.value]; }
  const PeerLink& operator[](PeerId id) const { return *by_id_[id.value]; }
  auto begin() { return peers_.begin(); }
  auto end() { return peers_.end(); }
  std::size_t size() const { return peers_.size(); }
  void clear();

  void sendControl(PeerId to, const ControlMessage& message);
  void ping(PeerId to);
  // See Group::openSocket().
  void openSocket(PeerId to, std::uint64_t key, std::promise<Descriptor> promise);

  // See Engine::reachable().
  std::pair<std::size_t, std::size_t> reachable(const std::vector<std::string>& records) const;
  std::vector<PeerInfo> peersOf(const GroupRuntime& group) const;

 private:
  static constexpr Duration kConnectLimit = std::chrono::minutes(10);

  EngineContext& context_;
  std::list<PeerLink> peers_;
  PeerLink freed_;  // stands for all entries that were freed
  std::vector<PeerLink*> by_id_;
  std::map<std::string, PeerId> peer_by_record_;
};

}  // namespace papilio::engine
