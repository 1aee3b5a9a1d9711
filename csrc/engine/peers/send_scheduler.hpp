// Takes messages from the groups in turn and gives them to the transport, within a window per peer.
// It owns each message until the transport has finished with it.
#pragma once

#include <deque>
#include <vector>

#include "engine/peers/peer_table.hpp"

namespace papilio::engine {

class SendScheduler {
 public:
  SendScheduler(EngineContext& context, PeerTable& peers) : context_(context), peers_(peers) {}

  void schedule(PeerId to);  // a group has a message for that peer
  void pumpDirty();
  bool sendAhead();
  bool hasWork() const { return !dirty_.empty(); }
  bool waitsForMemory() const { return !starved_.empty(); }

  void onSendQueued(SendToken token);
  void onSendDone(SendToken token, bool delivered);
  // The peer has a new connection, so messages on the old one no longer count against its window.
  void resetWindow(PeerLink& peer);
  void releasePayloads();  // after the transport has shut down

 private:
  static constexpr std::uint32_t kWindowMessages = 64;

  struct Slot {
    Outgoing message;
    PeerId peer;
  };

  void pump(PeerLink& peer, bool idle);
  std::uint64_t windowOf(const PeerLink& peer) const;
  bool pumpAll(std::vector<PeerId>& list, bool PeerLink::* listed, bool idle);
  bool sendOne(PeerLink& peer, bool idle);
  void dispatch(PeerLink& peer, Outgoing message);
  void makeRoom(Slot& slot);

  EngineContext& context_;
  PeerTable& peers_;
  std::deque<Slot> slots_;
  std::vector<SendToken> free_slots_;
  std::vector<PeerId> dirty_;
  std::vector<PeerId> pumped_;  // that were, in this step
  bool pumping_ = false;
  std::vector<PeerId> starved_;
  std::vector<PeerId> ahead_;
};

}  // namespace papilio::engine
