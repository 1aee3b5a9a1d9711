// The inside of the fake network: one process's mailbox, and the transport and control plane that
// read it.
#pragma once

#include "engine/fake_network.hpp"

namespace papilio::engine::testing {

// What waits for a node's progress thread; guarded by the network's mutex.
struct FakeNode {
  std::size_t index = 0;
  ProcessId process;
  PeerHello hello;
  std::condition_variable changed;
  std::deque<std::function<void(TransportObserver&)>> data;
  std::deque<std::function<void(ControlObserver&)>> control;
  std::map<std::size_t, PeerId> peers;  // node index to the id it has here
  std::map<PeerId, std::string> asked;  // connect() was called for that record
  std::set<std::size_t> up;
  std::set<std::size_t> closed;  // transports to those nodes are shut
  bool dead = false;
  bool frozen = false;
  bool woken = false;
  bool wolf = false;
  bool refuses_arm = false;
  bool busy = false;
  bool throws = false;
  bool gone = false;                                 // shut down in good order
  std::shared_ptr<std::vector<std::byte>> reported;  // the payload that is being handled
  std::size_t in_flight = 0;
  std::uint64_t waits = 0;
  Duration longest_wait{};
  Duration longest_sleep = Duration::max();  // what its transport allows
  std::uint64_t ends_asked = 0;

  std::string record() const { return "fake " + std::to_string(process.value); }
};

class FakeTransport final : public Transport {
 public:
  FakeTransport(FakeNetwork& network, TransportObserver& observer, ProcessId self);
  std::vector<std::byte> localAddress() const override { return {std::byte{1}}; }
  void connect(PeerId, ProcessId, std::span<const std::byte>) override {}
  void disconnect(PeerId peer, bool process_is_dead) override;
  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token) override;
  bool detour(PeerId peer) override;
  bool sendFrame(PeerId peer, std::span<const std::byte> frame, bool urgent) override;
  // Poisons the payload when it is let go.
  std::shared_ptr<const void> hold(std::span<const std::byte> payload) override;
  bool readsInPlace(PeerId) const override { return network_.holds_; }
  std::uint32_t progress() override;
  int eventFd() const override { return -1; }
  bool arm() override;
  Duration longestSleep() const override;
  std::string transportName(PeerId) const override { return "fake"; }
  bool shutdown(std::uint32_t limit_ms) override;

 private:
  std::optional<std::size_t> nodeBehind(PeerId peer) const;
  FakeNetwork& network_;
  TransportObserver& observer_;
  std::shared_ptr<FakeNode> node_;
};

class FakeControl final : public ControlPlane {
 public:
  FakeControl(FakeNetwork& network, ControlObserver& observer, PeerHello self,
              DriveLock& drive_lock);
  std::string localRecord() const override { return node_->record(); }
  void connect(PeerId peer, const std::string& record, Duration limit) override;
  bool send(PeerId peer, std::span<const std::byte> frame) override;
  void onEnded(PeerId, const std::string&) override {}
  // Answered by the other's thread, unless that stands still.
  void ping(PeerId peer, const TransportNote& note) override;
  Duration hostSilence(PeerId peer) const override;
  void shutdown(std::uint32_t limit_ms) override;
  void watch(int) override {}
  void wait(Duration max) override { sleep(max, true); }
  void nap(Duration max) override { sleep(max, false); }
  bool endUnheard(PeerId peer) override;
  void wake() override;
  ControlCounters counters() const override { return {}; }

 private:
  void sleep(Duration max, bool with_data);
  FakeNetwork& network_;
  ControlObserver& observer_;
  DriveLock& drive_lock_;
  std::shared_ptr<FakeNode> node_;
};

}  // namespace papilio::engine::testing
