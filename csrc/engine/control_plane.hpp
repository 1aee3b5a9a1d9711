// Detects failures and carries small messages, over one authenticated connection per pair of
// processes. It is also the only place where the progress thread sleeps. The module `control`
// implements it, and the tests have a fake.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <vector>

#include "core/ids.hpp"
#include "core/time.hpp"
#include "engine/drive_lock.hpp"
#include "engine/transport.hpp"

namespace papilio::engine {

// What a process tells a peer about itself, inside the authenticated handshake.
struct PeerHello {
  ProcessId process;
  Incarnation incarnation;
  std::string host;     // for people
  std::string host_id;  // equal for processes that share a kernel and a pid namespace
  std::uint32_t pid = 0;
  std::string address;                  // "10.0.0.3:41532" of its control listener
  std::string versions;                 // "papilio 0.2.0 ucx 1.22.0"
  std::vector<std::byte> data_address;  // Transport::localAddress()
  std::uint32_t network = 0;            // equal for processes that reach each other over loopback
};

// Why a peer is gone.
enum class DownCause : std::uint8_t {
  bye,
  process_exit,
  connection_closed,  // by the end of its process
  connection_reset,   // it broke, and whether the process lives is not known
  unreachable,        // it lives, or never came up
  rejected
};
const char* name(DownCause cause);

// A ping reports what its sender has received from the peer through the transport.
struct TransportNote {
  std::uint64_t messages = 0;
  Duration quiet{};  // since data last came from anybody, or went to anybody
};

// The key of the transport's own stream. All other keys belong to Group::openSocket().
inline constexpr std::uint64_t kTransportStream = 0;
// A socket of Group::openSocket() is given up if its two ends have not met after so long.
inline constexpr Duration kSocketLimit = 60s;

struct ControlObserver {
  virtual ~ControlObserver() = default;
  // A handshake with `process` runs over this route. The observer may change the hello to be sent.
  // Called again right before onPeerUp(), with the route of the connection that was kept.
  virtual void onRoute(ProcessId /*process*/, const Route& /*route*/, PeerHello& /*own*/) {}
  // Handshake finished; frames may be sent. Once per peer.
  virtual void onPeerUp(PeerId peer, const PeerHello& hello) = 0;
  // Once per peer, also when it never came up; `detail` for people ("exit seen by pidfd").
  virtual void onPeerDown(PeerId peer, DownCause cause, const std::string& detail) = 0;
  // One frame, valid during the call.
  virtual void onFrame(PeerId peer, std::span<const std::byte> frame) = 0;
  // A ping, which is answered already.
  virtual void onPing(PeerId peer, const TransportNote& note) = 0;
  // A ping was answered: round-trip time. Also proof of life of the peer's progress thread.
  virtual void onPong(PeerId peer, Duration rtt) = 0;
  // The result of ControlPlane::openStream(), at either end.
  virtual void onStream(PeerId, std::uint64_t /*key*/, Descriptor&&, bool /*dialed*/) {}
  // A link to this process is about to begin. The observer calls connect() for it.
  virtual void onNewPeer(const std::string& /*record*/) {}
  // The peer's link ended long ago and has been freed. connect() throws for its record from now on.
  virtual void onPeerForgotten(PeerId) {}
  // As TransportObserver::onMessage(), from within LinkTransport::deliver().
  virtual void onLinkMessage(PeerId, std::span<const std::byte> /*header*/,
                             std::span<const std::byte> /*payload*/) {}
  // LinkTransport::hasRoom() has returned false, and would now return true.
  virtual void onLinkRoom(PeerId) {}
};

// Some peers have an encrypted link, which carries their data instead of the Transport.
class LinkTransport {
 public:
  virtual ~LinkTransport() = default;
  virtual bool carries(PeerId peer) const = 0;  // known after ControlPlane::connect()
  virtual bool hasRoom(PeerId peer) = 0;
  // Copies the message. `pace` is in bytes per second; zero means no limit.
  virtual void send(PeerId peer, std::span<const std::byte> header,
                    std::span<const std::byte> payload, double pace) = 0;
  // Reports the messages that wait() has read. They are not reported earlier, because the engine
  // must first check whether its process was paused. Returns false if there were none.
  virtual bool deliver() = 0;
  virtual std::string name(PeerId peer) const = 0;     // as Transport::transportName()
  virtual std::string trouble(PeerId peer) const = 0;  // why the last call to it failed
};

// Counters of what strangers and broken peers did; monotonic.
struct ControlCounters {
  std::uint64_t rejected_garbage = 0;
  std::uint64_t rejected_secret = 0;
  std::uint64_t rejected_timeout = 0;  // half a handshake
  std::uint64_t rejected_duplicate = 0;
  std::uint64_t frames_dropped = 0;  // to a peer whose queue was full
  std::uint64_t resumed = 0;
  std::uint64_t forwarded_bytes = 0;
};

class ControlPlane {
 public:
  virtual ~ControlPlane() = default;

  // "host:port process-id" record that peers dial; goes into the store.
  virtual std::string localRecord() const = 0;
  // Starts to bring up the connection to the process behind `record` (its localRecord()). Both
  // sides call it; the lower process id dials, the other side waits for the call. A peer that is
  // not up `limit` (real time) later goes down with `unreachable`. Throws std::invalid_argument for
  // a record that is none.
  virtual void connect(PeerId peer, const std::string& record, Duration limit) = 0;
  // Queues one frame (<= kMaxControlBytes). False: peer not up, or its queue is full (a frozen
  // peer must not make memory grow).
  virtual bool send(PeerId peer, std::span<const std::byte> frame) = 0;
  // The caller knows that the peer's process has ended: it goes down now. `how`: for people.
  virtual void onEnded(PeerId peer, const std::string& how) = 0;
  // Asks for an onPong; at most one outstanding per peer, further calls are ignored.
  virtual void ping(PeerId peer, const TransportNote& note) = 0;
  // For so long the peer's host has acknowledged nothing, though it was asked to.
  virtual Duration hostSilence(PeerId) const { return {}; }
  // Says goodbye to everybody, flushes at most `limit_ms`, closes everything.
  virtual void shutdown(std::uint32_t limit_ms) = 0;

  // Also wake when this fd is readable (the transport's). Once, before the first wait.
  virtual void watch(int fd) = 0;
  // Handles what is ready; sleeps up to `max` if nothing is, and lets go of the drive lock
  // meanwhile. Zero: poll only. What is reported is reported with the drive lock in hand.
  virtual void wait(Duration max) = 0;
  // Like wait(), but the watched fd does not end it: for a descriptor that cries wolf.
  virtual void nap(Duration max) = 0;
  // A process of this host has ended, and wait() has not said so yet. Asked with the drive lock in
  // hand.
  virtual bool endsUnheard() { return false; }
  // The same of one peer on any host: its process or its connection has ended.
  virtual bool endUnheard(PeerId) { return false; }
  // Ends a wait() or nap() from any thread. Signal-safe it need not be.
  virtual void wake() = 0;

  // Opens another connection to the peer's port, if this end has dialed the first one. It is
  // authenticated with TLS and then continues in clear. A failure is not reported.
  // For kTransportStream there is one attempt, and the dialer must not write before the other end
  // has. Other keys are retried until kSocketLimit, and both ends may write at once.
  virtual void openStream(PeerId, std::uint64_t /*key*/) {}
  virtual LinkTransport* links() { return nullptr; }
  virtual ControlCounters counters() const = 0;
};

}  // namespace papilio::engine
