#include "slices/switchboard.hpp"

#include <netinet/in.h>
#include <sys/socket.h>

#include <system_error>

namespace papilio::slices::testing {

namespace {

int checked(int result) {
  if (result < 0) throw std::system_error(errno, std::generic_category(), "connecting two ranks");
  return result;
}

std::pair<Descriptor, Descriptor> unixPair() {
  std::array<int, 2> ends{};
  checked(socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()));
  return {Descriptor(ends[0]), Descriptor(ends[1])};
}

std::pair<Descriptor, Descriptor> tcpPair() {
  const Descriptor listener(checked(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)));
  sockaddr_in loopback{};
  loopback.sin_family = AF_INET;
  loopback.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  auto* address = reinterpret_cast<sockaddr*>(&loopback);
  socklen_t size = sizeof loopback;
  checked(bind(listener.get(), address, size));
  checked(listen(listener.get(), 1));
  checked(getsockname(listener.get(), address, &size));
  Descriptor client(checked(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)));
  checked(connect(client.get(), address, size));
  Descriptor server(checked(accept4(listener.get(), nullptr, nullptr, SOCK_CLOEXEC)));
  return {std::move(client), std::move(server)};
}

}  // namespace

Mesh::OpenSocket Switchboard::openerOf(Rank me) {
  return [this, me](Rank peer, std::uint32_t number) {
    std::promise<Descriptor> socket;
    socket.set_value(take(me, peer, number));
    return socket.get_future();
  };
}

Descriptor Switchboard::take(Rank me, Rank peer, std::uint32_t number) {
  const std::lock_guard lock(mutex_);
  if (auto waiting = unclaimed_.extract({me, peer, number})) return std::move(waiting.mapped());
  auto [own, other] = kind_ == Kind::loopback_tcp ? tcpPair() : unixPair();
  unclaimed_[{peer, me, number}] = std::move(other);
  return std::move(own);
}

}  // namespace papilio::slices::testing
