#include "tcp_transport/streams.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/random.h>

#include <cerrno>
#include <cstring>
#include <system_error>

#include "tcp_transport/sockets.hpp"

namespace papilio::ucx {

namespace {

constexpr int kBatch = 32;
constexpr int kSpeaksWithin = 10;  // seconds; a caller that does not is turned away

bool says(int socket, const Streams::Word& word) {
  Streams::Word heard{};
  return recv(socket, heard.data(), heard.size(), 0) == std::ssize(heard) && heard == word;
}

bool say(int socket, const Streams::Word& word) {
  return send(socket, word.data(), word.size(), MSG_NOSIGNAL) == std::ssize(word);
}

bool invent(Streams::Word& word) {
  return getrandom(word.data(), word.size(), 0) == std::ssize(word);
}

}  // namespace

Streams::Streams(engine::TransportObserver& observer, std::uint32_t max_payload, Tell tell)
    : events_(epoll_create1(EPOLL_CLOEXEC)),
      commons_{observer, max_payload},
      tell_(std::move(tell)) {
  if (!events_) throw std::system_error(errno, std::generic_category(), "watching sockets (epoll)");
}

Streams::Way& Streams::wayTo(PeerId peer) {
  Way& way = ways_[peer];
  way.peer = peer;
  return way;
}

// How one comes to be.

void Streams::offer(PeerId peer, const sockaddr_storage& address) {
  Way& way = wayTo(peer);
  if (way.state != State::none) return;
  way.state = State::listening;
  way.offer.place = address;
  way.socket = openSocket(address.ss_family);
  const int fd = way.socket.get();
  auto* place = reinterpret_cast<sockaddr*>(&way.offer.place);
  socklen_t size = sizeof address;
  // A caller shows only with its word, so there is nobody to wait for or to remember.
  if (setsockopt(fd, IPPROTO_TCP, TCP_DEFER_ACCEPT, &kSpeaksWithin, sizeof kSpeaksWithin) == 0 &&
      invent(way.offer.call) && invent(way.offer.answer) && bind(fd, place, size) == 0 &&
      listen(fd, kBatch) == 0 && getsockname(fd, place, &size) == 0 && watch(way, fd, EPOLLIN)) {
    return tell_(peer, std::as_bytes(std::span(&way.offer, 1)));
  }
  end(way);
}

void Streams::hear(PeerId peer, std::span<const std::byte> told) {
  Way& way = wayTo(peer);
  if (way.state == State::none && told.size() == sizeof(Offer)) {
    std::memcpy(&way.offer, told.data(), told.size());
    call(way);
  } else if (std::uint64_t taken = 0; way.stream && told.size() == sizeof taken) {
    std::memcpy(&taken, told.data(), told.size());
    way.stream->onTaken(taken);
  }
}

void Streams::call(Way& way) {
  way.state = State::calling;
  way.socket = openSocket(way.offer.place.ss_family);
  const auto* place = reinterpret_cast<const sockaddr*>(&way.offer.place);
  const int fd = way.socket.get();
  const bool begun = connect(fd, place, sizeof way.offer.place) == 0 || errno == EINPROGRESS;
  if (!begun || !watch(way, fd, EPOLLOUT)) end(way);
}

void Streams::ask(Way& way) {
  way.state = State::asking;
  if (!say(way.socket.get(), way.offer.call) || !watch(way, way.socket.get(), EPOLLIN)) end(way);
}

void Streams::answer(Way& way) {
  Descriptor caller(accept4(way.socket.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
  if (!caller && errno != EAGAIN && errno != ECONNABORTED) return end(way);
  if (!caller || !says(caller.get(), way.offer.call)) return;
  epoll_ctl(events_.get(), EPOLL_CTL_DEL, way.socket.get(), nullptr);
  way.watched = 0;
  way.socket = std::move(caller);
  const int fd = way.socket.get();
  watch(way, fd, EPOLLIN) && say(fd, way.offer.answer) ? stand(way) : end(way);
}

void Streams::hearAnswer(Way& way) {
  says(way.socket.get(), way.offer.answer) ? stand(way) : end(way);
}

void Streams::stand(Way& way) {
  way.stream = std::make_unique<Stream>(std::move(way.socket), way.peer, commons_);
  way.state = State::standing;
  way.carries = true;
}

bool Streams::watch(Way& way, int fd, std::uint32_t events) {
  if (events == way.watched) return true;
  epoll_event event{events, {.ptr = &way}};
  const int operation = std::exchange(way.watched, events) == 0 ? EPOLL_CTL_ADD : EPOLL_CTL_MOD;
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
  watch(way, way.stream->fd(), way.stream->waitsForRoom() ? EPOLLIN | EPOLLOUT : EPOLLIN);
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
    Way& way = *static_cast<Way*>(event.data.ptr);
    switch (way.state) {
      case State::listening: answer(way); break;
      case State::calling: ask(way); break;
      case State::asking: hearAnswer(way); break;
      case State::standing: serve(way, event.events, broken); break;
      case State::none:
      case State::over: break;
    }
  }
  return events;
}

void Streams::serve(Way& way, std::uint32_t events,
                    std::vector<std::pair<PeerId, std::string>>& broken) {
  Stream& stream = *way.stream;
  if ((events & EPOLLOUT) != 0) stream.write();
  if (events != EPOLLOUT && !stream.ended()) stream.read();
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

}  // namespace papilio::ucx
