// The first messages on a connection, once TLS has authenticated both ends.
#pragma once

#include <optional>
#include <span>
#include <string>
#include <vector>

#include "engine/control_plane.hpp"

namespace papilio::control {

std::vector<std::byte> encodeHello(const engine::PeerHello& hello);
std::optional<engine::PeerHello> parseHello(std::span<const std::byte> bytes);
// Explains why two releases cannot work together. A store finds this earlier, but the members of a
// reconfigure() have none.
std::optional<std::string> versionConflict(const engine::PeerHello& own,
                                           const engine::PeerHello& peer);

// The first two are a link's channels. An introduction only exchanges records.
enum class Purpose : std::uint8_t { control, data, introduction };

struct LinkHello {
  std::string version;  // comes first in all versions
  Purpose purpose = Purpose::introduction;
  std::string record;
  ProcessId addressee;
  std::uint64_t connection = 0;  // these two are for Resumption::adopt()
  std::uint64_t received = 0;
  std::string your_address;  // the IP address of the receiver, as the sender sees it
  std::string my_address;    // the IP address of the sender, as its other peers see it
  engine::PeerHello process;
};

std::vector<std::byte> encodeLinkHello(const LinkHello& hello);
std::optional<LinkHello> parseLinkHello(std::span<const std::byte> bytes);
// Also works for the hello of another version.
std::string versionIn(std::span<const std::byte> link_hello);

// Shortens a peer's text and replaces what could control a terminal.
std::string printable(std::span<const std::byte> text);

}  // namespace papilio::control
