#include "ucx_transport/port_guard.hpp"

#include <poll.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstring>
#include <mutex>
#include <optional>
#include <stdexcept>
#include <utility>

#include "engine/own_sockets.hpp"
#include "ucx_transport/imports.hpp"
#include "ucx_transport/library.hpp"
#include "ucx_transport/transport_address.hpp"

namespace papilio::ucx {

namespace {

// UCT_TCP_MAGIC_NUMBER, with which the first packet of a connection begins, and no other one.
constexpr std::uint64_t kFirstPacket = 0xCAFEBABE12345678;
// The kernel holds a connection back until its first bytes arrive, or for this many seconds.
constexpr int kDeferredFor = 60;
// It does not hold back a connection that it has accepted with a SYN cookie.
constexpr int kTokenWaitMs = 50;
constexpr int kRefusalsPerCall = 16;  // UCX's event loop calls again

class Tokens {
 public:
  // UCX's thread may still accept while the process exits.
  static Tokens& get() {
    static auto* tokens = new Tokens;
    return *tokens;
  }

  void set(Signer signer, Bytes announced) {
    const std::lock_guard lock(mutex_);
    signer_ = std::move(signer);
    announced_ = std::move(announced);
  }

  Token of(const Bytes& address) {
    const std::lock_guard lock(mutex_);
    return signer_ ? signer_(address) : own_;
  }

  Bytes announced() {
    const std::lock_guard lock(mutex_);
    return announced_;
  }

  std::atomic<std::uint64_t> refused{0};

 private:
  Tokens() {
    if (getrandom(own_.data(), own_.size(), 0) != std::ssize(own_)) {
      throw std::runtime_error("the kernel gives no random numbers");
    }
  }

  std::mutex mutex_;
  Signer signer_;
  Bytes announced_;
  Token own_{};
};

thread_local bool is_guarding = false;

std::optional<Token> tokenOf(const Bytes& address) noexcept {
  try {
    return address.empty() ? std::nullopt : std::optional(Tokens::get().of(address));
  } catch (const std::exception&) {
    return std::nullopt;  // the connection fails
  }
}

// `lookup` is getsockname or getpeername.
Bytes endOf(int fd, decltype(&getsockname) lookup) {
  sockaddr_storage address{};
  socklen_t size = sizeof address;
  return lookup(fd, reinterpret_cast<sockaddr*>(&address), &size) == 0 ? nameOf(address) : Bytes{};
}

// Takes a time that does not depend on the contents.
bool matches(const Token& received, const std::optional<Token>& expected) {
  if (!expected) return false;
  volatile unsigned difference = 0;
  for (std::size_t i = 0; i < received.size(); ++i) {
    difference = difference | std::to_integer<unsigned>(received[i] ^ (*expected)[i]);
  }
  return difference == 0;
}

bool hasToken(int fd) {
  pollfd event{fd, POLLIN, 0};
  poll(&event, 1, kTokenWaitMs);
  Token token{};
  const ssize_t size = recv(fd, token.data(), token.size(), MSG_DONTWAIT);
  const bool is_valid =
      size == std::ssize(token) && (matches(token, tokenOf(endOf(fd, getsockname))) ||
                                    matches(token, tokenOf(Tokens::get().announced())));
  if (!is_valid && size > 0) ++Tokens::get().refused;
  return is_valid;
}

// The three functions that UCX calls instead of those with the shorter names.

// The option also marks the socket as ours.
int listenGuarded(int fd, int backlog) {
  if (is_guarding) {
    setsockopt(fd, IPPROTO_TCP, TCP_DEFER_ACCEPT, &kDeferredFor, sizeof kDeferredFor);
    if (engine::tcpOption(fd, TCP_DEFER_ACCEPT) <= 0) {
      errno = ENOPROTOOPT;
      return -1;
    }
  }
  return listen(fd, backlog);
}

int acceptGuarded(int listener, sockaddr* address, socklen_t* size) {
  if (engine::tcpOption(listener, TCP_DEFER_ACCEPT) <= 0) return accept(listener, address, size);
  const socklen_t room = *size;
  for (int refusals = 0; refusals < kRefusalsPerCall; ++refusals) {
    *size = room;
    const int fd = accept4(listener, address, size, SOCK_CLOEXEC);
    if (fd < 0 || hasToken(fd)) return fd;
    close(fd);
  }
  errno = EAGAIN;
  return -1;
}

// UCX sends only the packets that manage a connection with this function.
ucs_status_t sendWithToken(int fd, const void* data, std::size_t size) {
  const bool is_first =
      size >= sizeof kFirstPacket && std::memcmp(data, &kFirstPacket, sizeof kFirstPacket) == 0;
  if (!is_first || !engine::isOwnSocket(fd)) return library.ucs_socket_send(fd, data, size);
  const auto token = tokenOf(endOf(fd, getpeername));
  if (!token) return UCS_ERR_NOT_CONNECTED;
  Bytes packet(token->size() + size);
  std::memcpy(std::ranges::copy(*token, packet.data()).out, data, size);
  return library.ucs_socket_send(fd, packet.data(), packet.size());
}

}  // namespace

void signConnectionsWith(Signer signer, const std::string& announced) {
  Tokens::get().set(std::move(signer), announced.empty() ? Bytes{} : nameOf(announced));
}

std::uint64_t refusedConnections() { return Tokens::get().refused; }

PortGuard::PortGuard() {
  static const bool is_redirected = redirect(library.tables, "listen", &listenGuarded) &&
                                    redirect(library.tables, "accept", &acceptGuarded) &&
                                    redirect(library.transports, "ucs_socket_send", &sendWithToken);
  if (!is_redirected) {
    throw std::runtime_error("papilio cannot keep strangers from the TCP ports of UCX " +
                             library.version + " (" + library.path +
                             "); install libucx 1.17 to 1.22, or set PAPILIO_TRANSPORT=tls");
  }
  Tokens::get();  // it may throw, which the replacements must not
  is_guarding = true;
}

PortGuard::~PortGuard() { is_guarding = false; }

}  // namespace papilio::ucx
