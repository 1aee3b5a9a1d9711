#include "ucx_transport/talk.hpp"

#include <unistd.h>

#include <cstdlib>
#include <cstring>
#include <exception>
#include <iostream>
#include <string>

#include "ucx_transport/nodes.hpp"

namespace papilio::ucx::testing {

namespace {

constexpr SendToken kMessages = 50;
constexpr std::size_t kBytes = 100'000;

std::string talk(Node& node) {
  std::uint64_t process = 0;
  std::string address;
  if (!(std::cin >> process >> address)) return "no peer was named";
  node.transport->connect(PeerId{0}, ProcessId{process}, bytesOf(address));
  for (SendToken token = 0; token < kMessages; ++token) {
    if (!node.send(0, Bytes(64), pattern(kBytes, static_cast<unsigned>(token)), token)) {
      return "a message was refused";
    }
  }
  const bool done = pump({&node}, [&] {
    return !node.seen.errors.empty() ||
           (node.seen.messages.size() == kMessages && node.open() == 0);
  });
  if (!node.seen.errors.empty()) return "error: " + node.seen.errors[0].second;
  if (!done) return std::to_string(node.seen.messages.size()) + " messages arrived";
  for (SendToken token = 0; token < kMessages; ++token) {
    const auto& payload = node.seen.messages[token].payload;
    if (payload != pattern(kBytes, static_cast<unsigned>(token))) return "other bytes arrived";
  }
  return "ok";
}

}  // namespace

void talkIfAsked(int argc, char** argv) {
  if (argc != 6 || std::strcmp(argv[1], "--talk") != 0) return;
  alarm(100);
  try {
    Config config;
    config.self = ProcessId{std::stoull(argv[2])};
    config.signer = signerOf(1);
    config.net_devices = argv[3];
    config.port = static_cast<std::uint16_t>(std::stoi(argv[4]));
    config.announce = argv[5];
    Node node(std::move(config));
    std::cout << hexOf(node.transport->localAddress()) << '\n' << std::flush;
    std::cout << talk(node) << '\n' << std::flush;
    // The peer may still need this side.
    std::string rest;
    while (std::cin >> rest) {
    }
  } catch (const std::exception& error) {
    std::cout << error.what() << '\n' << std::flush;
  }
  std::_Exit(0);
}

}  // namespace papilio::ucx::testing
