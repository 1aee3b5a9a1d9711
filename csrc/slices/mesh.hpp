// The TCP connections of one rank: two to each peer and one to each sibling. They carry the TCP
// route, the addresses of the other routes and the barrier. Whatever the route, a rank that gives
// up shuts them down, which tells the others at once.
#pragma once

#include <array>
#include <functional>
#include <future>
#include <map>
#include <vector>

#include "core/time.hpp"
#include "engine/descriptor.hpp"
#include "slices/attempt.hpp"

namespace papilio::slices {

using engine::Descriptor;

// Ends a wait by an exception.
using Interrupt = std::function<void()>;

class Mesh final : public NodeBarrier {
 public:
  // Both ends ask for a connection with the same number.
  using OpenSocket = std::function<std::future<Descriptor>(Rank peer, std::uint32_t number)>;
  using Bytes = std::vector<std::byte>;

  // Blocks until all connections are there.
  Mesh(const Plan& plan, const OpenSocket& open, const Interrupt& interrupt);

  const std::map<Rank, std::array<Descriptor, kChannels>>& peers() const { return peers_; }
  // Sends each peer a short message, and blocks until it has theirs. The TCP route must not exist
  // yet.
  std::map<Rank, Bytes> swap(const std::function<Bytes(Rank peer)>& message_for,
                             const Interrupt& interrupt);

  // Becomes readable when a sibling has written, or a peer has closed a connection.
  int events() const { return events_.get(); }
  // Takes note of those events. Throws if another rank has closed a connection, unless this
  // one has quit.
  void receive();

  void arrive() override;
  std::size_t poll() override;
  void quit() override;
  bool isBroken() const override;

 private:
  struct Sibling {
    Descriptor socket;
    std::uint64_t arrivals = 0;
    bool has_quit = false;
  };

  void watch(int socket, std::uint32_t events, Rank rank);
  void read(Sibling& sibling);

  Descriptor events_;
  std::map<Rank, std::array<Descriptor, kChannels>> peers_;
  std::map<Rank, Sibling> siblings_;
  std::uint64_t arrivals_ = 0;
  std::uint64_t matched_ = 0;
  bool has_quit_ = false;
};

}  // namespace papilio::slices
