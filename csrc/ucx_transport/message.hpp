// A message as the UCX transport sends it.
#pragma once

#include <cstdint>
#include <span>

#include "engine/transport.hpp"

namespace papilio::ucx {

// All kinds except `plain` belong to RDMA (failover.hpp).
enum class Kind : std::uint8_t { plain, numbered, ack, probe, probe_reply, ping, ping_reply };

struct Tag {
  Kind kind : 8 = Kind::plain;
  std::uint64_t number : 56 = 0;
};

// This precedes every header on the wire, because UCX does not tell the receiver who sent it.
struct Preamble {
  ProcessId sender;
  Tag tag;
};
static_assert(sizeof(Preamble) == 16);

// The token of the transport's own messages, whose completion is not reported.
inline constexpr engine::SendToken kOwn = ~engine::SendToken{0};

struct Message {
  std::span<const std::byte> header{};
  std::span<const std::byte> payload{};
  engine::SendToken token = kOwn;
  Tag tag{};
};

}  // namespace papilio::ucx
