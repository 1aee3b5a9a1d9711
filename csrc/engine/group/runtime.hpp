// One group inside the engine. It owns the parts in this folder, and hands on what concerns several
// of them. Belongs to who drives the engine.
#pragma once

#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "engine/group/attempt_queue.hpp"
#include "engine/group/messages.hpp"

namespace papilio::engine {

class GroupRuntime {
 public:
  GroupRuntime(GroupHost& host, GroupConfig config, Incarnation incarnation,
               std::shared_ptr<GroupShared> shared);

  Collectives& collectives() { return collectives_; }
  AttemptQueue& attempts() { return attempts_; }
  FastPathControl& fastPathControl() { return fast_path_control_; }
  Messages& messages() { return messages_; }
  Views& views() { return views_; }

  // The local rank.
  void cancel(Seq seq, fault::ErrorKind kind, const std::string& text);
  void abort(const std::string& why);
  // For what abort() could not end because a machine failed: every DoneFn still runs.
  void abandon(const std::string& why);

  // Peers and transports.
  void setPeer(Rank rank, PeerId peer) { group_.peers[rank.value] = peer; }
  void onJoin(Rank rank, Incarnation incarnation);
  void onGone(Rank rank, Reason reason, const std::string& evidence);
  void onControl(Rank from, const ControlBody& body);
  void receive(const DataHeader& header, std::span<const std::byte> payload);
  Produced produce(Rank to, Outgoing& out, bool idle);  // `idle`: the engine has no other work
  void onPosted() {
    group_.hook.onPosted();
  }  // what produce() filled in has been given to the transport
  void tick();

  Time nextDeadline() const {
    return std::min({machine().nextDeadline(), messages_.nextDeadline(), views_.nextDeadline()});
  }
  bool flushed(Rank rank) const;  // nothing is owed to it any more
  bool quiet() const;             // nothing is under way here
  const GroupConfig& config() const { return group_.config; }
  const fault::Machine& machine() const { return *group_.machine; }
  const Norms& norms() const { return collectives_.norms(); }
  const ContributorSet& onDemand() const { return group_.on_demand; }
  PeerId peerOf(Rank rank) const { return group_.peers[rank.value]; }
  std::optional<Rank> rankOf(PeerId peer) const;
  StatsMap stats() const;
  std::vector<BlacklistInfo> blacklist() const;

 private:
  void publishWhoIsReady();
  void reportToMiners(Rank rank, Reason reason);
  void onLostMiners(Rank from, const msg::Quit& report);

  GroupContext group_;
  Copier copier_{group_};
  Views views_{group_};
  Messages messages_{group_, copier_};
  Collectives collectives_{group_, copier_, views_, messages_};
  FastPathControl fast_path_control_{group_, collectives_};
  AttemptQueue attempts_{group_, collectives_, fast_path_control_};
  std::map<Rank, Reason> lost_miners_;  // that this validator has reported
  bool attached_ = false;               // this rank reaches boundaries
};

}  // namespace papilio::engine
