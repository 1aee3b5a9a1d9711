// Replaces a missing network transport. It reaches no peer, and reports why.
#pragma once

#include <string>
#include <utility>
#include <vector>

#include "engine/transport.hpp"

namespace papilio::shm {

class NoTransport final : public engine::Transport {
 public:
  NoTransport(std::string why, engine::TransportObserver& observer)
      : why_(std::move(why)), observer_(observer) {}

  std::vector<std::byte> localAddress() const override { return {}; }
  void connect(engine::PeerId peer, ProcessId, std::span<const std::byte>) override {
    unreached_.push_back(peer);
  }
  void disconnect(engine::PeerId peer, bool) override { std::erase(unreached_, peer); }
  bool send(engine::PeerId, std::span<const std::byte>, std::span<const std::byte>,
            engine::SendToken) override {
    return false;
  }
  std::uint32_t progress() override {
    const auto unreached = std::exchange(unreached_, {});
    for (const engine::PeerId peer : unreached) observer_.onPeerError(peer, why_);
    return static_cast<std::uint32_t>(unreached.size());
  }
  int eventFd() const override { return -1; }
  bool arm() override { return unreached_.empty(); }
  std::string transportName(engine::PeerId) const override { return "none"; }
  bool shutdown(std::uint32_t) override { return true; }

 private:
  const std::string why_;
  engine::TransportObserver& observer_;
  std::vector<engine::PeerId> unreached_;
};

}  // namespace papilio::shm
