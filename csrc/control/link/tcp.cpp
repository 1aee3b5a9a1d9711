#include "control/link/tcp.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <array>
#include <cstring>
#include <limits>

#include "control/link/service.hpp"
#include "engine/descriptor.hpp"

namespace papilio::control {

TcpState tcpStateOf(int socket) {
  constexpr std::size_t kBytesAckedAt = 120;  // glibc's tcp_info ends before this field
  std::array<std::byte, sizeof(tcp_info) + kBytesAckedAt> raw{};
  socklen_t size = raw.size();
  getsockopt(socket, IPPROTO_TCP, TCP_INFO, raw.data(), &size);
  tcp_info info{};
  std::uint64_t acknowledged = 0;
  std::memcpy(&info, raw.data(), sizeof info);
  std::memcpy(&acknowledged, &raw[kBytesAckedAt], sizeof acknowledged);
  return {std::chrono::microseconds(info.tcpi_rtt),
          acknowledged + std::uint64_t{info.tcpi_sacked} * info.tcpi_snd_mss,
          info.tcpi_retransmits > 0 || info.tcpi_probes > 1, info.tcpi_total_retrans > 0,
          1e6 * info.tcpi_snd_cwnd * info.tcpi_snd_mss / (info.tcpi_rtt + 1.0)};
}

void tuneForInternet(int socket, const std::string& congestion) {
  setsockopt(socket, IPPROTO_TCP, TCP_CONGESTION, congestion.data(), congestion.size());
  // Unsent data waits in the engine instead of the kernel, so results can overtake contributions.
  constexpr int kUnsentBytes = 64 << 10;
  setsockopt(socket, IPPROTO_TCP, TCP_NOTSENT_LOWAT, &kUnsentBytes, sizeof kUnsentBytes);
}

void setPace(int socket, double bytes_per_second) {
  constexpr auto kUnlimited = std::numeric_limits<std::uint32_t>::max();
  const bool limited = bytes_per_second >= 1 && bytes_per_second < kUnlimited;
  const std::uint32_t rate = limited ? static_cast<std::uint32_t>(bytes_per_second) : kUnlimited;
  setsockopt(socket, SOL_SOCKET, SO_MAX_PACING_RATE, &rate, sizeof rate);
}

std::string congestionControl(const std::string& wanted) {
  const engine::Descriptor probe(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  tuneForInternet(probe.get(), wanted);
  std::array<char, 32> name{};
  socklen_t size = name.size() - 1;
  getsockopt(probe.get(), IPPROTO_TCP, TCP_CONGESTION, name.data(), &size);
  return name.data();
}

}  // namespace papilio::control
