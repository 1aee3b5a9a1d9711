// The body of a ping. The pong returns it unchanged.
#pragma once

#include <cstdint>

namespace papilio::control {

struct Ping {
  std::int64_t sent_ns = 0;
  std::int64_t quiet_ns = 0;
  std::uint64_t messages = 0;
};

}  // namespace papilio::control
