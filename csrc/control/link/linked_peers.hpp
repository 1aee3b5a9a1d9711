// Presents links to the engine as its peers.
#pragma once

#include <deque>
#include <map>

#include "control/link/link.hpp"

namespace papilio::control {

class LinkedPeers final : public engine::LinkTransport {
 public:
  explicit LinkedPeers(engine::ControlObserver& observer) : observer_(observer) {}

  void bind(engine::PeerId peer, Link& link);
  void forget(const Link& link);  // which has ended, and is about to be destroyed
  Link* find(engine::PeerId peer) const;
  void clear();
  bool sendFrame(engine::PeerId peer, ByteView frame) const;
  void ping(engine::PeerId peer, const engine::TransportNote& note);

  // Events of links. Those of a link that is not bound are ignored.
  void onUp(const Link& link, const engine::PeerHello& hello);
  void onEnded(const Link& link, engine::DownCause cause);
  void onMessage(Link& link, Kind kind, ByteView body);
  void onRoom(Link& link);

  bool carries(engine::PeerId peer) const override { return find(peer) != nullptr; }
  bool hasRoom(engine::PeerId peer) override;
  void send(engine::PeerId peer, ByteView header, ByteView payload, double pace) override;
  bool deliver() override;
  std::string name(engine::PeerId peer) const override;
  std::string trouble(engine::PeerId peer) const override { return links_.at(peer)->why(); }

 private:
  struct Peer {
    engine::PeerId id;
    std::optional<std::int64_t> pinged{};  // Ping::sent_ns of the unanswered ping
    bool waits_for_room = false;
  };
  Peer* peerOf(const Link& link);

  engine::ControlObserver& observer_;
  std::map<engine::PeerId, Link*> links_;
  std::map<const Link*, Peer> peers_;
  std::deque<std::pair<engine::PeerId, tls::Bytes>> arrived_;
};

}  // namespace papilio::control
