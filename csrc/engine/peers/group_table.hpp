// The groups of this engine, and how this process and its peers join and leave them.
// fault/membership/departure.hpp has the rules for leaving.
#pragma once

#include <map>
#include <mutex>
#include <set>

#include "engine/peers/peer_table.hpp"

namespace papilio::engine {

class GroupTable {
 public:
  static constexpr Duration kLinger = 100ms;  // for the reason of an end to come here as well

  GroupTable(EngineContext& context, PeerTable& peers) : context_(context), peers_(peers) {}

  // Any thread may call this. Returns false if a group with this id exists.
  bool reserve(GroupId id);
  void addGroup(GroupHost& host, GroupConfig config, std::shared_ptr<GroupShared> shared);
  GroupRuntime* group(GroupId id);
  auto begin() const { return groups_.begin(); }
  auto end() const { return groups_.end(); }
  std::size_t size() const { return groups_.size(); }
  void clear() { groups_.clear(); }

  // Requests of the local rank.
  void connect(GroupRuntime& group, Rank rank);  // does nothing the second time
  void want(GroupId id, std::vector<Party> parties);
  void leave(GroupId id, bool for_next_view = false);
  void hurryLeaving(GroupId id);  // whoever else waits for what this rank has sent
  void sayLeave(GroupId id);      // to all

  // Events of peers.
  void onPeerUp(PeerLink& peer);
  void controlMessage(PeerLink& peer, std::span<const std::byte> bytes);
  void hearLeaves(PeerLink& peer);
  void onBye(PeerLink& peer);
  void endInGoodOrder(PeerId id);
  // certain: its process has ended, or it will not be heard again.
  void onLost(PeerLink& peer, Reason reason, const std::string& detail, bool certain = true);
  void tellGroups(const PeerLink& peer, Reason reason, const std::string& detail);

 private:
  static constexpr Duration kLastData = 1s;  // of a process that has gone without waiting for this
  static constexpr std::uint32_t kMaxEarlyJoins = 1024;  // per peer

  struct GroupEntry {
    std::unique_ptr<GroupRuntime> runtime;
    std::shared_ptr<GroupShared> shared;
    std::optional<fault::Departure> leaving{};
    bool for_next_view = false;
    std::vector<Party> wanted{};
  };

  void announce(GroupRuntime& group, PeerLink& peer);
  void onJoin(PeerLink& peer, GroupId id, const msg::Join& join);
  void onConnectionChanged();
  void proposeConnected(GroupEntry& entry);
  void removeGroup(GroupId id);
  void goOnLeaving(GroupId id);
  bool advanceLeaving(GroupId id);
  void sayLeave(PeerLink& peer, GroupId id, bool for_next_view);
  void onLeave(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void hearLeave(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void onLeftEarly(PeerLink& peer, GroupId id, const msg::Leave& leave);
  void onReleased(GroupId id, PeerId by);

  EngineContext& context_;
  PeerTable& peers_;
  std::map<GroupId, GroupEntry> groups_;
  std::map<GroupId, std::map<PeerId, msg::Join>> pending_joins_;
  std::mutex ids_mutex_;
  std::set<GroupId> group_ids_;  // in use
};

}  // namespace papilio::engine
