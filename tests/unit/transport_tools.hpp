// What the tests of both transports need: payloads, and a thread that serves several transports.
#pragma once

#include <poll.h>

#include <chrono>
#include <cstddef>
#include <functional>
#include <random>
#include <vector>

namespace papilio::testing {

inline constexpr std::chrono::seconds kLimit{20};  // a failing wait ends here

inline std::vector<std::byte> pattern(std::size_t size, unsigned seed) {
  std::mt19937 random(seed);
  std::vector<std::byte> out(size);
  for (auto& byte : out) byte = static_cast<std::byte>(random());
  return out;
}

// Progresses the nodes' transports and sleeps on their descriptors until `done`. Returns false
// after `limit`.
template <class Node>
bool pumpNodes(const std::vector<Node*>& nodes, const std::function<bool()>& done,
               std::chrono::milliseconds limit) {
  constexpr int kNapMs = 20;
  const auto end = std::chrono::steady_clock::now() + limit;
  while (!done()) {
    if (std::chrono::steady_clock::now() > end) return false;
    std::uint32_t events = 0;
    for (auto* node : nodes) events += node->transport->progress();
    if (events != 0) continue;
    std::vector<pollfd> fds;
    bool armed = true;
    for (auto* node : nodes) {
      armed = node->transport->arm() && armed;
      fds.push_back({node->transport->eventFd(), POLLIN, 0});
    }
    if (armed) poll(fds.data(), fds.size(), kNapMs);
  }
  return true;
}

}  // namespace papilio::testing
