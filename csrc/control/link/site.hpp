// What all links of a process share.
#pragma once

#include <cstring>
#include <map>
#include <set>

#include "control/connection.hpp"
#include "control/control_plane.hpp"
#include "control/hello.hpp"
#include "control/record.hpp"

namespace papilio::control {

using tls::ByteView;

// papilio/_membership/invitations/bindings.py recognizes the words "bound to another".
inline constexpr std::string_view kBoundElsewhere =
    "this invitation is bound to another machine, which used it first; ask the job's owner for a "
    "new one, or for `papilio unbind NAME` if you have moved or lost PAPILIO_HOME";

struct Site {
  asio::io_context& io;
  engine::DriveLock& drive_lock;
  const tls::Context& tls;
  const Config& config;
  const Record& own;
  engine::ControlCounters& counters;
  asio::ip::address seen_as{};  // by the peers; unspecified until one has said so
  std::set<std::uint64_t> revoked{};
  std::map<std::uint64_t, tls::Key> bound{};  // the only key that may use an invitation

  bool isRevoked(const tls::Member& member) const { return revoked.contains(member.ticket.serial); }
  bool hasWrongKey(const tls::Member& member) const {
    const auto found = bound.find(member.ticket.serial);
    return found != bound.end() && found->second != member.key;
  }
  bool isBarred(const tls::Member& member) const {
    return isRevoked(member) || hasWrongKey(member);
  }
  LinkHello helloOver(Connection& connection) const;
  // Returns nullopt unless the hello is well-formed and its record has the peer's key and role.
  std::optional<LinkHello> readHello(const Connection& connection, ByteView bytes);
};

// Unspecified if the connection is forwarded or closed.
asio::ip::address peerAddress(Connection& connection);

inline Time realTime() { return Time{std::chrono::steady_clock::now().time_since_epoch()}; }

template <class T>
ByteView bytesOfValue(const T& value) {
  return std::as_bytes(std::span(&value, 1));
}

// Returns the value at the front of `bytes`, and removes it there.
template <class T>
std::optional<T> takeValue(ByteView& bytes) {
  if (bytes.size() < sizeof(T)) return std::nullopt;
  T value{};
  std::memcpy(&value, bytes.data(), sizeof value);
  bytes = bytes.subspan(sizeof value);
  return value;
}

}  // namespace papilio::control
