// The RDMA endpoints of this process, each of which exists beside a TCP endpoint to the same peer.
// This class performs the effects of each peer's Failover, and tells the user why TCP is used.
#pragma once

#include <chrono>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "engine/descriptor.hpp"
#include "ucx_transport/endpoint_table.hpp"
#include "ucx_transport/failover.hpp"
#include "ucx_transport/sends.hpp"

namespace papilio::ucx {

class RdmaLinks {
 public:
  struct Owner {
    const Config& config;
    engine::TransportObserver& observer;
    Sends& sends;
    int events;                            // the transport's epoll
    std::function<Worker&()> open_worker;  // throws std::runtime_error with the obstacle
    std::function<bool(PeerId, const Message&)> send_by_tcp;
  };
  explicit RdmaLinks(Owner owner) : owner_(std::move(owner)) {}

  // Opens the cards at the first call, unless RDMA is off. A failure is reported by connect().
  void openCards();
  // Is RDMA wanted for a peer on this route?
  bool serves(const engine::Route& route) const;
  // Empty if the cards are not open.
  Bytes address() const { return worker_ != nullptr ? worker_->address().own : Bytes{}; }

  void connect(PeerId peer, const TransportAddress& address);
  void retire(PeerId peer);
  void close(PeerId peer);
  void closeAll();

  // Returns false if the message has to use TCP.
  bool send(PeerId peer, const Message& message);
  void onSendDone(PeerId peer, std::uint64_t number, bool ok);
  // Sees the messages of all workers, and returns whether this one is for the engine.
  bool onReceive(PeerId peer, Tag tag);
  // Moves the peer's messages to TCP until RDMA answers again. Returns false if they use TCP.
  bool suspend(PeerId peer);

  // Returns the number of events. It must not be called inside a callback of UCX.
  std::uint32_t progress();
  // Returns whether progress() has nothing to do before the next event.
  bool settle() { return endpoints_.reap() && due_.empty() && !endpoints_.hasFailures(); }

  // Empty while the peer's messages use TCP.
  std::optional<EndpointTable::Way> wayTo(PeerId peer) const;
  std::uint64_t bytesSent() const;

 private:
  using Clock = std::chrono::steady_clock;
  enum class Cause : std::uint8_t { this_host, peer, fabric };
  struct Link {
    PeerId peer;
    std::string name;
    Bytes address;  // empty once the endpoint has been created, or is no longer wanted
    std::string error;
    Failover failover;
    bool due = false;
  };

  Link* find(PeerId peer);
  void schedule(Link& link);
  void setTimer(bool running);
  void tick();
  void perform(Link& link, const Failover::Effect& effect);
  void openEndpoint(Link& link);
  bool post(Link& link, const Message& message);
  static void fail(Link& link, const std::string& error);
  void report(Cause cause, const std::string& peers, const std::string& why);

  const Owner owner_;
  Worker* worker_ = nullptr;
  std::string obstacle_;  // why the cards did not open
  EndpointTable endpoints_;
  std::map<PeerId, Link> links_;
  std::vector<Link*> due_;  // they have effects
  std::vector<Failover::Effect> effects_;
  engine::Descriptor timer_;
  std::optional<Clock::time_point> next_tick_;
  std::map<std::string, Clock::time_point> timed_out_hosts_;
  std::set<Cause> reported_;
};

}  // namespace papilio::ucx
