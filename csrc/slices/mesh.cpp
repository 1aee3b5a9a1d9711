#include "slices/mesh.hpp"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <string>
#include <system_error>

#include "tcp_transport/sockets.hpp"

namespace papilio::slices {

namespace {

constexpr int kInterruptPeriodMs = 20;
constexpr std::uint32_t kLongestMessage = 64 << 10;

std::runtime_error closedBy(Rank peer) {
  return std::runtime_error("rank " + std::to_string(peer.value) + " has given up or died");
}

Descriptor awaitSocket(Rank peer, std::future<Descriptor>& socket, const Interrupt& interrupt) {
  while (socket.wait_for(std::chrono::milliseconds(kInterruptPeriodMs)) !=
         std::future_status::ready) {
    interrupt();
  }
  try {
    Descriptor connected = socket.get();
    tcp::prepareStream(connected.get());
    return connected;
  } catch (const std::future_error&) {
    throw std::runtime_error("no connection to rank " + std::to_string(peer.value) + " was opened");
  }
}

void transferAll(Rank peer, int socket, bool sends, std::span<std::byte> memory,
                 const Interrupt& interrupt) {
  while (!memory.empty()) {
    const ssize_t moved = sends ? ::send(socket, memory.data(), memory.size(), MSG_NOSIGNAL)
                                : ::recv(socket, memory.data(), memory.size(), 0);
    if (moved > 0) {
      memory = memory.subspan(static_cast<std::size_t>(moved));
      continue;
    }
    if (moved == 0 || (errno != EAGAIN && errno != EINTR)) throw closedBy(peer);
    interrupt();
    pollfd ready{socket, static_cast<short>(sends ? POLLOUT : POLLIN), 0};
    ::poll(&ready, 1, kInterruptPeriodMs);
  }
}

}  // namespace

Mesh::Mesh(const Plan& plan, const OpenSocket& open, const Interrupt& interrupt)
    : events_(epoll_create1(EPOLL_CLOEXEC)) {
  if (!events_) throw std::system_error(errno, std::generic_category(), "epoll_create1");
  std::map<std::pair<Rank, std::uint32_t>, std::future<Descriptor>> requests;
  plan.siblings().forEach([&](Rank rank) { requests[{rank, 0}] = open(rank, 0); });
  plan.peers().forEach([&](Rank rank) {
    for (std::uint32_t channel = 0; channel < kChannels; ++channel) {
      requests[{rank, channel}] = open(rank, channel);
    }
  });
  for (auto& [key, request] : requests) {
    const auto [rank, channel] = key;
    const bool is_sibling = plan.siblings().contains(rank);
    Descriptor& socket = is_sibling ? siblings_[rank].socket : peers_[rank][channel];
    socket = awaitSocket(rank, request, interrupt);
    watch(socket.get(), is_sibling ? EPOLLIN : EPOLLRDHUP, rank);
  }
}

// An edge-triggered end of a connection is reported once, and so cannot cause a busy loop.
void Mesh::watch(int socket, std::uint32_t events, Rank rank) {
  epoll_event event{events | EPOLLET, {.u32 = rank.value}};
  if (epoll_ctl(events_.get(), EPOLL_CTL_ADD, socket, &event) != 0) {
    throw std::system_error(errno, std::generic_category(), "epoll_ctl");
  }
}

std::map<Rank, Mesh::Bytes> Mesh::swap(const std::function<Bytes(Rank peer)>& message_for,
                                       const Interrupt& interrupt) {
  const auto bytesOfSize = [](std::uint32_t& size) {
    return std::as_writable_bytes(std::span(&size, 1));
  };
  for (const auto& [rank, sockets] : peers_) {
    Bytes own = message_for(rank);
    auto own_size = static_cast<std::uint32_t>(own.size());
    transferAll(rank, sockets[0].get(), true, bytesOfSize(own_size), interrupt);
    transferAll(rank, sockets[0].get(), true, own, interrupt);
  }
  std::map<Rank, Bytes> messages;
  for (const auto& [rank, sockets] : peers_) {
    std::uint32_t size = 0;
    transferAll(rank, sockets[0].get(), false, bytesOfSize(size), interrupt);
    if (size > kLongestMessage) {
      throw std::runtime_error("rank " + std::to_string(rank.value) +
                               " has sent an invalid address");
    }
    messages[rank].resize(size);
    transferAll(rank, sockets[0].get(), false, messages[rank], interrupt);
  }
  return messages;
}

void Mesh::receive() {
  std::array<epoll_event, 64> events;
  const int count = epoll_wait(events_.get(), events.data(), events.size(), 0);
  std::optional<Rank> closed;
  for (int index = 0; index < count; ++index) {
    const Rank rank{events[static_cast<std::size_t>(index)].data.u32};
    const auto sibling = siblings_.find(rank);
    if (sibling != siblings_.end()) read(sibling->second);
    if (sibling == siblings_.end() || sibling->second.has_quit) closed = rank;
  }
  if (closed && !has_quit_) throw closedBy(*closed);
}

// Each byte is one arrival.
void Mesh::read(Sibling& sibling) {
  std::array<std::byte, 16> bytes;
  ssize_t count = 0;
  while ((count = ::recv(sibling.socket.get(), bytes.data(), bytes.size(), 0)) > 0) {
    sibling.arrivals += static_cast<std::uint64_t>(count);
  }
  if (count == 0 || errno != EAGAIN) sibling.has_quit = true;
}

void Mesh::arrive() {
  ++arrivals_;
  // If this fails, receive() finds the end of the connection behind the sibling's last arrivals.
  for (const auto& [rank, sibling] : siblings_) ::send(sibling.socket.get(), "", 1, MSG_NOSIGNAL);
}

std::size_t Mesh::poll() {
  std::uint64_t everyone = arrivals_;
  for (const auto& [rank, sibling] : siblings_) everyone = std::min(everyone, sibling.arrivals);
  return everyone - std::exchange(matched_, everyone);
}

// The siblings' arrivals can still be read.
void Mesh::quit() {
  has_quit_ = true;
  for (const auto& [rank, sibling] : siblings_) shutdown(sibling.socket.get(), SHUT_WR);
  for (const auto& [rank, sockets] : peers_) {
    for (const Descriptor& socket : sockets) shutdown(socket.get(), SHUT_RDWR);
  }
}

bool Mesh::isBroken() const {
  return std::ranges::any_of(siblings_, [&](const auto& entry) {
    return entry.second.has_quit && entry.second.arrivals <= matched_;
  });
}

}  // namespace papilio::slices
