// Transports inside one process, pumped by the test's thread, and one in a child process.
#pragma once

#include <sys/types.h>

#include <chrono>
#include <functional>
#include <map>
#include <memory>
#include <set>
#include <string>
#include <vector>

#include "core/time.hpp"
#include "engine/transport.hpp"
#include "transport_tools.hpp"
#include "ucx_transport/ucx_transport.hpp"

namespace papilio::ucx::testing {

using engine::PeerId;
using engine::SendToken;
using Bytes = std::vector<std::byte>;
using papilio::testing::pattern;

inline constexpr std::chrono::seconds kPatience{30};  // a failing wait ends here

struct Recorder final : engine::TransportObserver {
  struct Message {
    PeerId from;
    Bytes header;
    Bytes payload;
  };
  std::vector<Message> messages;
  bool keep = true;  // else only counted
  std::uint64_t received = 0;
  std::map<SendToken, int> done;  // how often
  std::set<SendToken> queued;     // and not done
  std::size_t finished = 0;
  std::map<SendToken, bool> delivered;
  std::vector<std::pair<PeerId, std::string>> errors;
  std::vector<PeerId> ended;
  std::function<void()> on_message;
  std::span<const std::byte> current;  // its payload, meanwhile
  std::function<void(SendToken)> on_done;
  std::map<PeerId, std::function<void()>> on_stream_wanted;  // in place of the control plane

  void onMessage(PeerId from, std::span<const std::byte> header,
                 std::span<const std::byte> payload) override;
  void onStreamWanted(PeerId peer) override {
    if (const auto wanted = on_stream_wanted.extract(peer)) wanted.mapped()();
  }
  void onTransportFrame(PeerId, std::span<const std::byte>) override {}
  void onSendQueued(SendToken token) override { queued.insert(token); }
  void onSendDone(SendToken token, bool ok) override;
  void onPeerError(PeerId peer, const std::string& why) override;
  void onPeerEnded(PeerId peer) override { ended.push_back(peer); }
};

// A transport with its observer. Buffers of sends live until the transport is gone.
struct Node {
  explicit Node(std::uint64_t process);  // over loopback
  explicit Node(Config config);

  Recorder seen;
  ProcessId process;
  std::unique_ptr<engine::Transport> transport;

  void connect(std::uint32_t peer, Node& other);
  bool send(std::uint32_t peer, Bytes header, Bytes payload, SendToken token);
  void forget(SendToken token) { buffers_.erase(token); }
  std::size_t open() const;  // sends accepted, and neither done nor queued
  double stat(const std::string& name) const;

 private:
  std::map<SendToken, std::pair<Bytes, Bytes>> buffers_;
  std::size_t accepted_ = 0;
  std::map<ProcessId, PeerId> peers_;
};

Signer signerOf(unsigned job);  // a Node over loopback belongs to job 1
std::size_t openDescriptors();
std::string hexOf(const Bytes& bytes);
Bytes bytesOf(const std::string& hex);

// Like pumpNodes(), but it accepts a braced list.
inline bool pump(const std::vector<Node*>& nodes, const std::function<bool()>& done,
                 std::chrono::milliseconds limit = kPatience) {
  return papilio::testing::pumpNodes(nodes, done, limit);
}

// A process with a transport of its own: connects to the parent's address as process 2 and sends it
// payloads of 256 KiB without end, receiving whatever comes. The program starts anew (exec), as UCX
// does not survive a fork.
class Child {
 public:
  explicit Child(Node& parent);
  ~Child();
  void kill(int signal);
  const Bytes& address() const { return address_; }
  static constexpr std::uint64_t kProcess = 2;
  // The child's program; never returns when the command line asks for it.
  static void runIfAsked(int argc, char** argv);

 private:
  pid_t pid_ = -1;
  Bytes address_;
};

}  // namespace papilio::ucx::testing
