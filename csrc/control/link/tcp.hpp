// Socket options and kernel statistics of a link's connections.
#pragma once

#include <cstdint>
#include <string>

#include "core/time.hpp"

namespace papilio::control {

struct TcpState {
  Duration round_trip{};        // smoothed, so it includes queues
  std::uint64_t delivered = 0;  // bytes, including those that arrived behind a lost packet
  bool unanswered = false;      // the other host does not acknowledge retransmissions
  bool has_lost = false;        // any packet
  double window_rate = 0;       // the bytes per second that the congestion window allows
};
TcpState tcpStateOf(int socket);

void tuneForInternet(int socket, const std::string& congestion);
// A rate of zero removes the limit.
void setPace(int socket, double bytes_per_second);

}  // namespace papilio::control
