// All links of this process (docs/adr/0042-links.md). It answers calls and drives the links'
// timers.
#pragma once

#include "control/link/forwarder.hpp"
#include "control/link/linked_peers.hpp"
#include "control/link/tombstones.hpp"

namespace papilio::control {

class Links final : public LinkService, private Link::Observer {
 public:
  // `accept` takes a forwarded connection as if the listening socket had accepted it.
  Links(Site& site, engine::ControlObserver& observer, std::function<void(ConnectionPtr)> accept);
  ~Links() override;
  Links(const Links&) = delete;
  Links& operator=(const Links&) = delete;

  LinkedPeers& peers() { return peers_; }
  const LinkedPeers& peers() const { return peers_; }
  void connect(engine::PeerId peer, const std::string& record);
  // Takes an authenticated connection, with its first frame.
  void answer(const ConnectionPtr& connection, Kind kind, ByteView body);

  void sayGoodbye();
  bool lingers() const;  // a peer that can be reached has not received the goodbye
  void closeAll();

  void introduce(const std::string& address,
                 std::function<void(const Introduction&)> done) override;
  bool meet(const std::string& record) override;
  std::vector<LinkInfo> list() const override;
  std::string seenAs() const override;
  bool post(const std::string& record, ByteView mail) override;
  void revoke(const std::vector<std::uint64_t>& serials) override;
  void bind(const Bindings& changed) override;
  void declareEnded(const std::string& record) override;
  void flood(const std::string& record, Duration duration) override;

 private:
  Link& create(const std::string& record);
  // Null for this process, for a link that has only a tombstone, and if there are too many.
  Link* linkTo(const std::string& record);
  bool hasEnded(const std::string& record) const;
  void sweepEnded();
  void tickIn(Duration delay);
  void tick();
  void dialThrough(const std::vector<Endpoint>& forwarders);
  void onHello(const ConnectionPtr& connection, ByteView body);
  void onForward(const ConnectionPtr& connection, ProcessId callee);
  void onRing(const Link& forwarder, std::uint64_t token);
  Introduction onIntroduced(Call& call, Kind kind, ByteView body);
  void refuse(Connection& connection, const std::string& why);

  void onUp(Link& link, const engine::PeerHello& hello) override { peers_.onUp(link, hello); }
  void onEnded(Link& link, engine::DownCause cause) override { peers_.onEnded(link, cause); }
  void onMessage(Link& link, Kind kind, ByteView body) override;
  void onRoom(Link& link) override { peers_.onRoom(link); }
  void onInterrupted() override { tickIn({}); }

  Site& site_;
  engine::ControlObserver& observer_;
  const std::function<void(ConnectionPtr)> accept_;
  std::map<std::string, Link> links_;  // by record
  std::vector<Link*> open_;
  std::deque<const Link*> ended_;             // the rest of links_, oldest first
  Tombstones tombstones_;                     // of the links that ended before those
  std::vector<std::shared_ptr<Call>> calls_;  // that belong to no link
  LinkedPeers peers_{observer_};
  Forwarder forwarder_{site_};
  asio::steady_timer timer_{site_.io};
  bool isolated_ = true;
  bool closing_ = false;
};

}  // namespace papilio::control
