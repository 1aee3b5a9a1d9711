// The engine's interface for sending data. The transport modules implement it, and the tests have a
// fake. Only the thread that holds the drive lock calls it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "core/ids.hpp"
#include "core/time.hpp"
#include "engine/descriptor.hpp"

namespace papilio::engine {

// Index of a peer process inside this engine; given by the engine, dense from 0, never reused.
using PeerId = StrongId<struct PeerIdTag, std::uint32_t>;
inline constexpr PeerId kNoPeer{0xffffffff};  // of a slot without a process
// Opaque to the transport; handed back when the send's memory is free again.
using SendToken = std::uint64_t;

// A smaller payload is copied: that costs less than a sender that has to wait for its memory.
inline constexpr std::size_t kWorthHolding = 64 * 1024;

// Who waits by looking again and again, and knows of no peer that wants its processor, leaves that
// to whoever else does so often.
inline constexpr Duration kYieldEvery = std::chrono::microseconds(15);

// Memory that a transport can send from without a copy; the engine stages in it.
class Arena {
 public:
  virtual ~Arena() = default;
  // nullptr when there is none left: other memory will do, it is only slower.
  virtual std::byte* take(std::uint32_t bytes) = 0;
  // Its pages go back to the system; `bytes` as in take().
  virtual void giveBack(std::byte* data, std::uint32_t bytes) = 0;
};

// Zeroed memory that several processes of a host write to. It may outlive its transport.
class CommonMemory {
 public:
  virtual ~CommonMemory() = default;
  virtual std::byte* data() const = 0;
  // Of who has made it: what others open it by, until close().
  virtual std::uint32_t handle() const = 0;
  virtual void close() = 0;
};

struct TransportObserver {
  virtual ~TransportObserver() = default;
  // A whole message. Both spans are valid only during the call. May call Transport::send().
  virtual void onMessage(PeerId from, std::span<const std::byte> header,
                         std::span<const std::byte> payload) = 0;
  // What a peer gave to sendFrame(); valid during the call.
  virtual void onTransportFrame(PeerId from, std::span<const std::byte> frame) = 0;
  // The kernel has accepted the whole send, and still reads its payload. The send no longer counts
  // against the window, and onSendDone() may come as late as the peer's next message.
  virtual void onSendQueued(SendToken) {}
  // Header and payload memory of that send are free. Runs exactly once for each accepted send,
  // whatever happens to the peer. `delivered`: false when it failed or was cancelled; then the
  // kernel may still read the pages of the payload, which can be given up but not written to.
  virtual void onSendDone(SendToken token, bool delivered) = 0;
  // The transport to that peer is broken for good (once per peer); later sends are refused.
  virtual void onPeerError(PeerId peer, const std::string& why) = 0;
  // Its process has ended, though the kernel may not be through with it (once per peer).
  virtual void onPeerEnded(PeerId peer) = 0;
  // Large payloads go to that peer or come from it, so Transport::adoptStream() would help.
  virtual void onStreamWanted(PeerId) {}
};

// The local end of the route to a peer. Both fields are empty for a peer that loopback reaches.
struct Route {
  std::string interface;
  std::string address;
};

class Transport {
 public:
  virtual ~Transport() = default;

  // What a peer needs to reach this process; travels over the control connection only.
  virtual std::vector<std::byte> localAddress() const = 0;
  // Returns the address that `process` should use instead, and starts to listen on the route if
  // necessary. connect() uses the last route that was set for the process.
  virtual std::vector<std::byte> setRoute(ProcessId /*process*/, const Route& /*route*/) {
    return localAddress();
  }
  // Opens the transport to a peer process. Never blocks; errors come by onPeerError.
  virtual void connect(PeerId peer, ProcessId process, std::span<const std::byte> address) = 0;
  // Stops posting to the peer. With `process_is_dead` its pending sends are also torn down (their
  // onSendDone runs soon); a live peer's endpoint is kept.
  virtual void disconnect(PeerId peer, bool process_is_dead) = 0;
  // Hands over one message. `header` and `payload` stay valid until onSendDone(token). May run
  // onSendDone inside. False: refused (no transport), onSendDone will not run.
  virtual bool send(PeerId peer, std::span<const std::byte> header,
                    std::span<const std::byte> payload, SendToken token) = 0;
  // Sends a copy of a control message, if that is faster than the control connection, and otherwise
  // returns false. Frames to one peer arrive in order unless the transport to it breaks. An
  // `urgent` frame also wakes the peer from armIdle().
  virtual bool sendFrame(PeerId, std::span<const std::byte>, bool urgent) {
    static_cast<void>(urgent);
    return false;
  }
  // Inside onMessage(), for its payload: it stays readable, and the sender's memory in use, until
  // what is returned is gone. Null: copy it.
  virtual std::shared_ptr<const void> hold(std::span<const std::byte>) { return nullptr; }
  // The same, but the message counts as taken: the payload is as it was for as long as its sender
  // keeps it of its own accord.
  virtual std::shared_ptr<const void> refer(std::span<const std::byte>) { return nullptr; }
  // That peer reads payloads where they were staged; or the kernel does, on their way to it.
  virtual bool readsInPlace(PeerId) const { return false; }
  // These create shared memory of that size, or open that of a peer which reads in place. They
  // return null if this transport has none, and throw std::runtime_error.
  virtual std::unique_ptr<CommonMemory> makeCommon(std::uint64_t) { return nullptr; }
  virtual std::unique_ptr<CommonMemory> openCommon(PeerId, std::uint32_t, std::uint64_t) {
    return nullptr;
  }
  // Bytes that are worth having on their way to that peer: two chunks, so that they are still in
  // the cache when the kernel copies them. It queues more on its own.
  virtual std::uint64_t window(PeerId) const { return 512ULL << 10; }
  // What is sent to the peer from now on takes another way to it than what is under way. False:
  // there is none, or it is not connected yet and a later call may succeed.
  virtual bool detour(PeerId) { return false; }
  // Takes an authenticated TCP connection to the peer. One of its two ends has `dialed`.
  virtual void adoptStream(PeerId, Descriptor&&, bool /*dialed*/) {}
  // Runs what is ready, bounded; returns how many events it handled.
  virtual std::uint32_t progress() = 0;
  // Readable when progress() has work. Constant for the transport's life.
  virtual int eventFd() const = 0;
  // True: nothing is ready and eventFd() will become readable for the next event.
  virtual bool arm() = 0;
  // arm() while nothing is open here. What lies there and what comes from this host then makes
  // eventFd() readable only when its sender has nothing else to do and sleeps too.
  virtual bool armIdle() { return arm(); }
  // Like arm(), for a thread that drives in place of the progress thread. Events of a transport
  // that is in use then make waiterFd() readable. If that is -1, all events show at eventFd().
  virtual bool armWaiter() { return arm(); }
  virtual int waiterFd() const { return -1; }
  // Such a thread begins. What shows at eventFd() by now is left to the one that sleeps there.
  virtual void takeOver() {}
  // May a peer be waiting for the processor of the calling thread?
  virtual bool sharesProcessor() { return true; }
  // Who waits for a peer is to call progress() that often, whatever eventFd() says.
  virtual Duration longestSleep() const { return Duration::max(); }
  // "ucx tcp/lo" once known; for peers() and logs.
  virtual std::string transportName(PeerId peer) const = 0;
  // Where to stage what this transport is to send; nullptr for any memory. Lives as long as the
  // transport.
  virtual Arena* arena() { return nullptr; }
  // Adds its counters by name ("bytes.ucx.sent").
  virtual void addStats(std::map<std::string, double>& out) const { static_cast<void>(out); }
  // Cancels everything and progresses until all onSendDone have run or `limit` passed (real time).
  // Returns whether everything was drained. Afterwards only the destructor may be called.
  virtual bool shutdown(std::uint32_t limit_ms) = 0;
};

}  // namespace papilio::engine
