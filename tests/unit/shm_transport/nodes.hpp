// Shared-memory transports for tests, in this process and in a child that can be killed or stopped.
#pragma once

#include <sys/types.h>

#include <chrono>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "engine/transport.hpp"
#include "shm_transport/shm_transport.hpp"
#include "transport_tools.hpp"

namespace papilio::shm::testing {

using engine::PeerId;
using engine::SendToken;
using Bytes = std::vector<std::byte>;
using papilio::testing::pattern;

struct Message {
  PeerId from;
  Bytes header;
  Bytes payload;
};

// What a transport reports. `on_message` sees the payload where it lies.
struct Recorder : engine::TransportObserver {
  std::vector<Message> messages;
  std::vector<Message> frames;                  // without payload
  std::map<SendToken, std::vector<bool>> done;  // delivered?, once per send
  std::vector<std::pair<PeerId, std::string>> errors;
  std::vector<PeerId> ended;
  std::uint64_t received = 0;
  bool keep = true;
  std::function<void(std::span<const std::byte> payload)> on_message;

  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override;
  void onTransportFrame(PeerId from, std::span<const std::byte> frame) override {
    frames.push_back({from, {frame.begin(), frame.end()}, {}});
  }
  void onSendDone(SendToken token, bool delivered) override;
  void onPeerError(PeerId peer, const std::string& why) override;
  void onPeerEnded(PeerId peer) override { ended.push_back(peer); }
};

// The network transport behind shared memory. It accepts everything at once, and counts it.
class OtherTransport final : public engine::Transport {
 public:
  explicit OtherTransport(engine::TransportObserver& observer);
  ~OtherTransport() override;

  std::vector<std::byte> localAddress() const override { return Bytes(10, std::byte{7}); }
  void connect(PeerId peer, ProcessId, std::span<const std::byte> address) override;
  // Its connections end, and with them what it holds.
  void breakDown();
  void disconnect(PeerId peer, bool) override { connected.erase(peer); }
  bool send(PeerId peer, std::span<const std::byte> header, std::span<const std::byte> payload,
            SendToken token) override;
  std::uint32_t progress() override;
  int eventFd() const override { return fd_; }
  bool arm() override;
  std::string transportName(PeerId) const override { return "other"; }
  bool shutdown(std::uint32_t) override { return true; }

  // Something arrives for it: its descriptor becomes readable until it is progressed.
  void stir();

  bool holds = false;  // sends are under way for good
  std::map<PeerId, Bytes> connected;
  std::uint64_t sent = 0;
  std::uint64_t progressed = 0;  // calls
  std::uint64_t stirred = 0;     // handled

 private:
  engine::TransportObserver& observer_;
  int fd_;
  std::vector<SendToken> held_;
};

struct Node {
  // `opens` creates the network transport.
  explicit Node(std::uint64_t id, Use use = Use::near, std::string host = "here", bool opens = true,
                std::chrono::milliseconds opens_within = 10s);

  ProcessId process;
  Recorder seen;
  OtherTransport* other = nullptr;
  std::unique_ptr<engine::Transport> transport;
  std::vector<std::string> log;

  void connect(std::uint32_t peer, const Node& node) {
    transport->connect(PeerId{peer}, node.process, node.transport->localAddress());
  }
  // Stages `payload` in the arena and sends it; the memory is free again when it is done.
  bool send(std::uint32_t peer, const Bytes& header, const Bytes& payload, SendToken token);
  std::size_t open() const { return staged_.size(); }

 private:
  struct Staged {
    Bytes header;
    std::byte* data = nullptr;
    std::uint32_t bytes = 0;
  };
  void collect();
  std::map<SendToken, Staged> staged_;
  std::deque<Bytes> heap_;
};

// Like pumpNodes(), but it accepts a braced list.
inline bool pump(const std::vector<Node*>& nodes, const std::function<bool()>& done,
                 std::chrono::milliseconds limit = papilio::testing::kLimit) {
  return papilio::testing::pumpNodes(nodes, done, limit);
}

// A process with a transport of its own that sends `kPayload` bytes to the parent (its peer 0)
// again and again, or only receives.
class Child {
 public:
  static constexpr std::uint64_t kProcess = 2;
  static constexpr std::size_t kPayload = 256 * 1024;
  enum class Role { sender, receiver };

  Child(const Node& parent, Role role);
  ~Child();

  const Bytes& address() const { return address_; }
  pid_t pid() const { return pid_; }
  void kill(int signal);
  // Kills it and waits until it is gone.
  void end();

 private:
  pid_t pid_ = -1;
  Bytes address_;
};

}  // namespace papilio::shm::testing
