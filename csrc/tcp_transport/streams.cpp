#include "tcp_transport/streams.hpp"

#include <sys/epoll.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <system_error>

#include "tcp_transport/sockets.hpp"

namespace papilio::tcp {

namespace {

constexpr int kBatch = 32;
constexpr char kAccepted = 1;

}  // namespace

Streams::Streams(engine::TransportObserver& observer, std::uint32_t max_payload, Tell tell,
                 bool socket_threads)
    : events_(epoll_create1(EPOLL_CLOEXEC)),
      commons_{observer, max_payload},
      tell_(std::move(tell)),
      wants_threads_(socket_threads) {
  if (!events_) throw std::system_error(errno, std::generic_category(), "watching sockets (epoll)");
}

Streams::Way& Streams::wayTo(PeerId peer) {
  Way& way = ways_[peer];
  way.peer = peer;
  return way;
}

// How one comes to be.

void Streams::adopt(PeerId peer, Descriptor socket, bool dialed) {
  Way& way = wayTo(peer);
  if (way.state != State::none) return;
  way.state = State::asking;
  way.socket = std::move(socket);
  const int fd = way.socket.get();
  prepareStream(fd);
  if (!watch(way, fd, EPOLLIN)) return end(way);
  if (!dialed) ::send(fd, &kAccepted, 1, MSG_NOSIGNAL) == 1 ? stand(way) : end(way);
}

void Streams::hear(PeerId peer, std::span<const std::byte> told) {
  const Way& way = wayTo(peer);
  if (std::uint64_t taken = 0; way.stream && told.size() == sizeof taken) {
    std::memcpy(&taken, told.data(), told.size());
    way.stream->onTaken(taken);
  }
}

void Streams::hearAnswer(Way& way) {
  char answer = 0;
  recv(way.socket.get(), &answer, 1, 0) == 1 && answer == kAccepted ? stand(way) : end(way);
}

// Without the threads, the engine makes the system calls itself.
void Streams::startThreads() {
  try {
    commons_.threads.emplace(commons_.buffers, commons_.lender);
  } catch (const std::system_error&) {
    return;
  }
  epoll_event event{EPOLLIN, {.ptr = &commons_.threads}};
  if (epoll_ctl(events_.get(), EPOLL_CTL_ADD, commons_.threads->eventFd(), &event) != 0)
    commons_.threads.reset();
}

void Streams::stand(Way& way) {
  if (std::exchange(wants_threads_, false)) startThreads();
  way.stream = std::make_unique<Stream>(std::move(way.socket), way.peer, commons_);
  way.state = State::standing;
  way.carries = true;
}

bool Streams::watch(Way& way, int fd, std::uint32_t events) {
  if (events == way.watched) return true;
  epoll_event event{events, {.ptr = &way}};
  const bool known = std::exchange(way.watched, events) != 0;
  const int operation = !known ? EPOLL_CTL_ADD : events == 0 ? EPOLL_CTL_DEL : EPOLL_CTL_MOD;
  return epoll_ctl(events_.get(), operation, fd, &event) == 0;
}

// Its use.

bool Streams::send(PeerId peer, std::span<const std::byte> header,
                   std::span<const std::byte> payload, engine::SendToken token) {
  const auto it = ways_.find(peer);
  if (it == ways_.end() || !it->second.carries || it->second.retired) return false;
  Way& way = it->second;
  way.stream->send(header, payload, token);
  watchStream(way);
  return true;
}

void Streams::watchStream(Way& way) {
  if (!way.stream) return;
  std::uint32_t events = 0;
  if (way.stream->waitsForData()) events |= EPOLLIN;
  if (way.stream->waitsForRoom()) events |= EPOLLOUT;
  watch(way, way.stream->fd(), events);
}

bool Streams::stands(PeerId peer) const {
  const auto it = ways_.find(peer);
  return it != ways_.end() && it->second.state == State::standing;
}

bool Streams::carries(PeerId peer) const { return stands(peer) && ways_.at(peer).carries; }

bool Streams::carry(PeerId peer, bool yes) {
  if (!stands(peer)) return false;
  ways_.at(peer).carries = yes;
  return true;
}

std::uint32_t Streams::progress(std::vector<std::pair<PeerId, std::string>>& broken) {
  if (ways_.empty()) return 0;
  closed_.clear();
  std::array<epoll_event, kBatch> ready;
  const int count = epoll_wait(events_.get(), ready.data(), ready.size(), 0);
  std::uint32_t events = 0;
  for (const epoll_event& event : std::span(ready).first(count > 0 ? count : 0)) {
    if (event.data.ptr == nullptr) continue;
    ++events;
    if (event.data.ptr == &commons_.threads) {
      commons_.threads->takeReady(with_results_);
      for (const PeerId peer : with_results_) {
        Way& way = ways_.at(peer);
        if (way.stream) way.stream->collect();
        review(way, broken);
      }
      continue;
    }
    Way& way = *static_cast<Way*>(event.data.ptr);
    switch (way.state) {
      case State::asking: hearAnswer(way); break;
      case State::standing:
        serve(way, event.events);
        review(way, broken);
        break;
      case State::none:
      case State::over: break;
    }
  }
  return events;
}

void Streams::serve(Way& way, std::uint32_t events) {
  Stream& stream = *way.stream;
  if ((events & EPOLLOUT) != 0) stream.write();
  if (events != EPOLLOUT && !stream.ended()) stream.read();
}

// The observer may have closed the stream meanwhile.
void Streams::review(Way& way, std::vector<std::pair<PeerId, std::string>>& broken) {
  if (!way.stream) return;
  Stream& stream = *way.stream;
  // Not over the stream: if the sender has closed it, its kernel would answer with a reset, and
  // drop what it still has to send.
  if (const auto taken = stream.takeUntold()) {
    way.taken = *taken;
    tell_(way.peer, std::as_bytes(std::span(&way.taken, 1)));
  }
  if (!stream.ended()) return watchStream(way);
  if (way.carries) broken.emplace_back(way.peer, stream.why());
  end(way);
}

std::shared_ptr<const void> Streams::hold(std::span<const std::byte> payload) const {
  const auto* buffer = commons_.reported;
  return buffer != nullptr && buffer->get() == payload.data() ? *buffer : nullptr;
}

// Its end.

void Streams::retire(PeerId peer) {
  Way& way = wayTo(peer);
  way.retired = true;
  // Who has answered may be sending already.
  if (way.state != State::standing && way.state != State::asking) end(way);
}

void Streams::close(PeerId peer) { end(wayTo(peer)); }

void Streams::closeAll() {
  for (auto& [peer, way] : ways_) end(way);
}

void Streams::end(Way& way) {
  // To close is not enough while a child of this process still has the socket.
  const int fd = way.stream ? way.stream->fd() : way.socket.get();
  if (fd >= 0) epoll_ctl(events_.get(), EPOLL_CTL_DEL, fd, nullptr);
  way.state = State::over;
  way.carries = false;
  way.socket = {};
  if (way.stream) closed_.emplace_back(std::move(way.stream))->close();
}

}  // namespace papilio::tcp
