#include "tcp_transport/sockets.hpp"

#include <netdb.h>

#include <array>
#include <charconv>
#include <cstring>
#include <filesystem>
#include <memory>
#include <string>

#include "engine/own_sockets.hpp"

namespace papilio::tcp {

namespace {

// linux/tcp.h; older headers do not have them.
constexpr int kRtoMinUs = 45;
constexpr int kDelayedAckMaxUs = 46;

std::set<int> descriptors() {
  std::set<int> out;
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd", ignored)) {
    const std::string name = entry.path().filename();
    int fd = -1;
    std::from_chars(name.data(), name.data() + name.size(), fd);
    out.insert(fd);
  }
  std::erase_if(out, [](int fd) { return fcntl(fd, F_GETFD) < 0; });  // the folder itself
  return out;
}

bool listens(int fd) {
  int out = 0;
  socklen_t size = sizeof out;
  return getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &out, &size) == 0 && out != 0 &&
         engine::tcpOption(fd, TCP_SYNCNT) > 0;
}

// Of that socket, and of those it accepts.
void repeatSooner(int fd) {
  const auto set = [&](int name, int microseconds) {
    return setsockopt(fd, IPPROTO_TCP, name, &microseconds, sizeof microseconds) == 0;
  };
  // Two ticks of the kernel's clock are the least, and one has 10 ms at most. An answer that the
  // other side holds back for longer would look like a loss.
  if (set(kDelayedAckMaxUs, 11'000)) set(kRtoMinUs, 24'000);
}

// Nothing but its family and its address.
sockaddr_storage hostOf(const sockaddr& socket) {
  sockaddr_storage out{};
  out.ss_family = socket.sa_family;
  if (socket.sa_family == AF_INET) {
    reinterpret_cast<sockaddr_in&>(out).sin_addr =
        reinterpret_cast<const sockaddr_in&>(socket).sin_addr;
  } else if (socket.sa_family == AF_INET6) {
    reinterpret_cast<sockaddr_in6&>(out).sin6_addr =
        reinterpret_cast<const sockaddr_in6&>(socket).sin6_addr;
  }
  return out;
}

}  // namespace

Opening::Opening() : before_(descriptors()) {}

Opening::~Opening() {
  for (const int fd : descriptors()) {
    if (before_.contains(fd)) continue;
    engine::keepToThisProcess(fd);
    if (!listens(fd)) continue;  // a connection is somebody else's: UCX has none yet
    engine::makeOwnSocket(fd);
    repeatSooner(fd);
  }
}

std::vector<sockaddr_storage> Opening::listening() const {
  std::vector<sockaddr_storage> out;
  for (const int fd : descriptors()) {
    if (before_.contains(fd) || !listens(fd)) continue;
    sockaddr_storage address{};
    socklen_t size = sizeof address;
    if (getsockname(fd, reinterpret_cast<sockaddr*>(&address), &size) == 0) out.push_back(address);
  }
  return out;
}

void adoptConnections() {
  for (const int fd : descriptors()) {
    if (!engine::isOwnSocket(fd)) continue;
    engine::keepToThisProcess(fd);
    repeatSooner(fd);
  }
}

void prepareStream(int fd) {
  const auto set = [&](int level, int name, int value) {
    setsockopt(fd, level, name, &value, sizeof value);
  };
  fcntl(fd, F_SETFL, O_NONBLOCK);
  engine::makeOwnSocket(fd);
  repeatSooner(fd);
  set(IPPROTO_TCP, TCP_NODELAY, 1);
  set(SOL_SOCKET, SO_KEEPALIVE, 1);
  set(IPPROTO_TCP, TCP_KEEPIDLE, kKeepaliveAfter);
  set(IPPROTO_TCP, TCP_KEEPCNT, engine::kKeepalives);
}

std::string textOf(const sockaddr& socket) {
  std::array<char, NI_MAXHOST> text{};
  const sockaddr_storage host = hostOf(socket);
  const int error = getnameinfo(reinterpret_cast<const sockaddr*>(&host), sizeof host, text.data(),
                                text.size(), nullptr, 0, NI_NUMERICHOST);
  return error == 0 ? text.data() : "";
}

}  // namespace papilio::tcp
