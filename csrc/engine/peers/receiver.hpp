// Checks what the transport and the control plane deliver and routes it to the groups. It also
// pings the peers, and so notices connections that deliver nothing.
#pragma once

#include "engine/peers/group_table.hpp"
#include "engine/peers/send_scheduler.hpp"

namespace papilio::engine {

class Receiver final : public TransportObserver, public ControlObserver {
 public:
  static constexpr Duration kPingEvery = 1s;

  Receiver(EngineContext& context, PeerTable& peers, GroupTable& groups, SendScheduler& sends,
           LogFn log)
      : context_(context), peers_(peers), groups_(groups), sends_(sends), log_(std::move(log)) {}

  BlockRef borrow(std::span<const std::byte> payload);
  void releasePayload() { passing_ = {}; }  // of a message whose handling has thrown
  void pingPeers(Time now, bool quiet);
  Time nextPing() const { return next_ping_; }

 private:
  static constexpr std::chrono::seconds kHostSilence{15};  // then no way leads there, for now

  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override;
  GroupRuntime* addressee(PeerLink& peer, std::span<const std::byte> bytes,
                          std::size_t payload_bytes, DataHeader& header);
  void onTransportFrame(PeerId from, std::span<const std::byte> frame) override;
  void onSendQueued(SendToken token) override { sends_.onSendQueued(token); }
  void onSendDone(SendToken token, bool delivered) override { sends_.onSendDone(token, delivered); }
  void onPeerError(PeerId peer, const std::string& why) override;
  void onPeerEnded(PeerId peer) override {
    context_.control->onEnded(peer, "seen in its shared memory");
  }
  void onRoute(ProcessId process, const Route& route, PeerHello& own) override;
  void onPeerUp(PeerId peer, const PeerHello& hello) override;
  void onPeerDown(PeerId peer, DownCause cause, const std::string& detail) override;
  void onFrame(PeerId peer, std::span<const std::byte> frame) override;
  void onPing(PeerId peer, const TransportNote& theirs) override;
  void onPong(PeerId peer, Duration rtt) override;
  void onStreamWanted(PeerId peer) override {
    context_.control->openStream(peer, kTransportStream);
  }
  void onStream(PeerId id, std::uint64_t key, Descriptor&& socket, bool dialed) override;
  void onNewPeer(const std::string& record) override { peers_.peerFor(record); }
  void onPeerForgotten(PeerId peer) override { peers_.forget(peer); }
  void onLinkMessage(PeerId from, std::span<const std::byte> header,
                     std::span<const std::byte> payload) override {
    context_.count("bytes.tls.received", static_cast<double>(payload.size()));
    onMessage(from, header, payload);
  }
  void onLinkRoom(PeerId peer) override { sends_.schedule(peer); }
  void onTransportBroke(PeerId id, const std::string& why);
  void takeFrame(PeerLink& peer, std::span<const std::byte> frame, Way way);
  void checkWay(const PeerLink& peer);

  EngineContext& context_;
  PeerTable& peers_;
  GroupTable& groups_;
  SendScheduler& sends_;
  const LogFn log_;
  BlockRef passing_;  // the payload that is being handled, in the transport's own buffer
  Time next_ping_{};
};

}  // namespace papilio::engine
