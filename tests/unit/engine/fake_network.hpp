// A network without sockets. It connects several engines of one process through queues, and injects
// the faults of real networks and peers. Any thread may call its methods.
#pragma once

#include <atomic>
#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <random>
#include <set>
#include <tuple>
#include <vector>

#include "engine/engine.hpp"

namespace papilio::engine::testing {

struct FakeNode;

class FakeNetwork {
 public:
  // Nodes are numbered in the order in which their transports are opened.
  TransportFactory transports();

  // The process is gone: its peers see it end, its sends fail, nothing of it arrives any more.
  void kill(std::size_t node);
  // Its connections break and its end is visible, but no peer is told until kill().
  void killUnheard(std::size_t node);
  // How often that node has looked whether a peer's end is there to be seen.
  std::uint64_t endsAsked(std::size_t node) const;
  // Its progress thread stands still, like in a stopped process; sends to it do not complete.
  void freeze(std::size_t node);
  void thaw(std::size_t node);
  // Messages of one direction stay with the sender (their memory too) until released.
  void stall(std::size_t from, std::size_t to, bool on = true);
  // A stalled transport gets another route, which later messages take.
  void offerDetours();
  // As over TCP from now on: a payload is there while it is handled, and poisoned then.
  void holdNothing() { holds_ = false; }
  // Holds the control frames of one direction until they are released, so that data overtakes them.
  void holdControl(std::size_t from, std::size_t to, bool on = true);
  // The node's kernel reports that the peer's host has been silent for long, and the pings between
  // the two are lost.
  void silenceHost(std::size_t node, std::size_t peer, bool on = true);
  // That share of the control frames goes by the transport, drawn by chance.
  void framesByTransport(double share);
  // The transport breaks, the process lives.
  void breakTransport(std::size_t node, std::size_t peer);

  // What becomes of each data message: how many times it arrives (0: lost), after `change` had its
  // way with a copy of the bytes. Runs under the network's lock.
  struct Message {
    std::size_t from;
    std::size_t to;
    std::vector<std::byte>& header;
    std::vector<std::byte>& payload;
    std::span<const std::byte> staged;  // the payload where its sender has it
  };
  void onData(std::function<int(Message)> filter);
  // Bytes from nowhere, as if `from` had sent them; a frame, as if it had nothing to wait for.
  void inject(std::size_t from, std::size_t to, std::vector<std::byte> header,
              std::vector<std::byte> payload);
  void injectControl(std::size_t from, std::size_t to, std::vector<std::byte> frame);
  // The next progress() of the node throws.
  void throwInProgress(std::size_t node);
  // The node's descriptor says ready for ever.
  void cryWolf(std::size_t node, bool on = true);
  // Its transport has always done something, so its engine is never idle.
  void keepBusy(std::size_t node, bool on = true);
  // The transport refuses to arm, as UCX does while endpoints close.
  void refuseArm(std::size_t node, bool on = true);
  // The next engine cannot open its transport.
  void failNextOpen(const std::string& why);

  // Messages accepted for sending and not completed, of all nodes that live.
  std::size_t inFlight() const;
  std::uint64_t waits(std::size_t node) const;  // how often its thread went to sleep
  // Its transport wants to be looked at that often from now on.
  void wantsLooks(std::size_t node, Duration longest_sleep);
  Duration longestWait(std::size_t node) const;  // that its thread has planned since

 private:
  friend class FakeTransport;
  friend class FakeControl;
  struct Held {
    std::size_t from;
    std::size_t to;
    std::span<const std::byte> header;
    std::span<const std::byte> payload;
    SendToken token;
    bool detour;
  };

  bool passes(const Held& message) const;
  void deliver(const Held& message);
  void flush();
  void flushControl();
  void onPeerGone(FakeNode& node, std::size_t gone, DownCause cause, const std::string& detail);
  void meet(FakeNode& a, FakeNode& b);

  mutable std::mutex mutex_;
  std::vector<std::shared_ptr<FakeNode>> nodes_;
  std::deque<Held> held_;
  struct HeldFrame {
    std::size_t from;
    std::size_t to;
    std::vector<std::byte> frame;
  };
  std::deque<HeldFrame> held_frames_;
  double transport_share_ = 0;
  std::minstd_rand chance_{1};
  std::set<std::pair<std::size_t, std::size_t>> stalled_;
  bool offers_detours_ = false;
  std::atomic<bool> holds_{true};
  std::set<std::pair<std::size_t, std::size_t>> detours_;
  std::set<std::pair<std::size_t, std::size_t>> held_control_;
  std::set<std::pair<std::size_t, std::size_t>> silent_hosts_;
  std::function<int(Message)> filter_;
  std::string fail_open_;
};

}  // namespace papilio::engine::testing
