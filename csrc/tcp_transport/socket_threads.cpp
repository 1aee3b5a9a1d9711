#include "tcp_transport/socket_threads.hpp"

#include <pthread.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include <array>
#include <cerrno>
#include <system_error>
#include <utility>

namespace papilio::tcp {

namespace {

// After so many frames or reads, the other sockets get their turn.
constexpr int kCallsPerTurn = 4;
// A receiving thread that is this far ahead leaves further data in the socket.
constexpr std::size_t kMostWaitingFrames = 8;

// Each registration reports one event, so a socket that nobody serves cannot keep a thread busy.
bool watchOnce(int poller, int operation, int socket, engine::PeerId peer, std::uint32_t events) {
  epoll_event event{events | EPOLLONESHOT, {.u32 = peer.value}};
  return epoll_ctl(poller, operation, socket, &event) == 0;
}

Descriptor checked(int descriptor) {
  if (descriptor < 0) throw std::system_error(errno, std::generic_category(), "socket threads");
  return Descriptor(descriptor);
}

}  // namespace

void SocketResults::add(const IncomingFrame& frame) {
  const std::size_t offset = bytes_.size();
  bytes_.insert(bytes_.end(), frame.header.begin(), frame.header.end());
  if (!frame.buffer) bytes_.insert(bytes_.end(), frame.payload.begin(), frame.payload.end());
  frames_.push_back({frame.taken, offset, frame.header.size(), frame.payload.size(), frame.buffer});
}

IncomingFrame SocketResults::takeFrame(std::size_t index) {
  Stored& stored = frames_[index];
  const std::byte* header = bytes_.data() + stored.offset;
  const std::byte* payload = stored.buffer ? stored.buffer.get() : header + stored.header_bytes;
  return {stored.taken,
          {header, stored.header_bytes},
          {payload, stored.payload_bytes},
          std::move(stored.buffer)};
}

void SocketResults::clear() {
  written = 0;
  write_error.clear();
  read_error.clear();
  frames_.clear();
  bytes_.clear();
}

void ThreadedSocket::send(const OutgoingFrame& frame) {
  std::unique_lock lock(queues_);
  outgoing_.push_back(frame);
  if (outgoing_.size() > 1) return;
  lock.unlock();
  watchOnce(threads_.writable_.get(), EPOLL_CTL_MOD, socket_, peer_, EPOLLOUT);
}

void ThreadedSocket::startReading() {
  const std::lock_guard lock(reading_);
  reads_ = true;
  watchOnce(threads_.readable_.get(), EPOLL_CTL_MOD, socket_, peer_, EPOLLIN);
}

void ThreadedSocket::stopReading() {
  const std::lock_guard lock(reading_);
  reads_ = false;
}

void ThreadedSocket::takeResults(SocketResults& results) {
  std::unique_lock lock(queues_);
  std::swap(results, results_);
  reported_ = false;
  if (!std::exchange(paused_, false)) return;
  lock.unlock();
  watchOnce(threads_.readable_.get(), EPOLL_CTL_MOD, socket_, peer_, EPOLLIN);
}

void ThreadedSocket::close() {
  const std::scoped_lock lock(writing_, reading_);
  closed_ = true;
  reads_ = false;
  threads_.remove(peer_, socket_);
  // Without the threads, a process's last messages would be in the kernel by now.
  for (OutgoingFrame frame : outgoing_) {
    frame.lends = false;  // the lender belongs to the sending thread
    if (!writer_.write(socket_, frame, threads_.lender_)) break;
  }
}

template <class Change>
void ThreadedSocket::report(Change change) {
  std::unique_lock lock(queues_);
  change(results_);
  if (std::exchange(reported_, true)) return;
  lock.unlock();
  threads_.onResults(peer_);
}

void ThreadedSocket::write() {
  const std::lock_guard calling(writing_);
  if (closed_) return;
  for (int turn = 0; turn < kCallsPerTurn; ++turn) {
    std::unique_lock lock(queues_);
    if (outgoing_.empty()) return;
    const OutgoingFrame frame = outgoing_.front();
    lock.unlock();
    if (!writer_.write(socket_, frame, threads_.lender_)) {
      if (writer_.error().empty()) break;
      return report([&](SocketResults& results) { results.write_error = writer_.error(); });
    }
    report([&](SocketResults& results) {
      outgoing_.erase(outgoing_.begin());
      ++results.written;
    });
  }
  watchOnce(threads_.writable_.get(), EPOLL_CTL_MOD, socket_, peer_, EPOLLOUT);
}

void ThreadedSocket::read() {
  const std::lock_guard calling(reading_);
  if (!reads_) return;
  const auto store = [this](const IncomingFrame& frame) {
    report([&](SocketResults& results) { results.add(frame); });
  };
  const auto end = [this](const std::string& why) {
    reads_ = false;
    report([&](SocketResults& results) { results.read_error = why; });
  };
  for (int turn = 0; turn < kCallsPerTurn; ++turn) {
    try {
      const bool found = reader_.read(socket_, threads_.buffers_, store);
      if (!reader_.error().empty()) return end(reader_.error());
      if (!found) break;
    } catch (const std::bad_alloc&) {
      return end("out of memory");
    }
    const std::lock_guard lock(queues_);
    paused_ = results_.frameCount() >= kMostWaitingFrames;
    if (paused_) return;
  }
  watchOnce(threads_.readable_.get(), EPOLL_CTL_MOD, socket_, peer_, EPOLLIN);
}

SocketThreads::SocketThreads(BufferPool& buffers, Lender& lender)
    : buffers_(buffers),
      lender_(lender),
      writable_(checked(epoll_create1(EPOLL_CLOEXEC))),
      readable_(checked(epoll_create1(EPOLL_CLOEXEC))),
      ready_event_(checked(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK))),
      stop_event_(checked(eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK))) {
  for (const int poller : {writable_.get(), readable_.get()}) {
    if (!watchOnce(poller, EPOLL_CTL_ADD, stop_event_.get(), engine::kNoPeer, EPOLLIN))
      throw std::system_error(errno, std::generic_category(), "socket threads");
  }
  try {
    threads_.emplace_back(
        [this] { serve("papilio-send", writable_.get(), &ThreadedSocket::write); });
    threads_.emplace_back(
        [this] { serve("papilio-receive", readable_.get(), &ThreadedSocket::read); });
  } catch (...) {
    stop();
    throw;
  }
}

SocketThreads::~SocketThreads() { stop(); }

void SocketThreads::stop() {
  eventfd_write(stop_event_.get(), 1);
  for (std::thread& thread : threads_) thread.join();
}

std::shared_ptr<ThreadedSocket> SocketThreads::add(engine::PeerId peer, int socket,
                                                   FrameWriter& writer, FrameReader& reader) {
  // Later changes of a registration need no memory, and so cannot fail.
  if (!watchOnce(writable_.get(), EPOLL_CTL_ADD, socket, peer, 0) ||
      !watchOnce(readable_.get(), EPOLL_CTL_ADD, socket, peer, 0)) {
    remove(peer, socket);
    return nullptr;
  }
  const std::lock_guard lock(mutex_);
  return sockets_[peer] = std::make_shared<ThreadedSocket>(*this, peer, socket, writer, reader);
}

void SocketThreads::remove(engine::PeerId peer, int socket) {
  epoll_ctl(writable_.get(), EPOLL_CTL_DEL, socket, nullptr);
  epoll_ctl(readable_.get(), EPOLL_CTL_DEL, socket, nullptr);
  const std::lock_guard lock(mutex_);
  sockets_.erase(peer);
}

void SocketThreads::onResults(engine::PeerId peer) {
  std::unique_lock lock(mutex_);
  ready_.push_back(peer);
  if (ready_.size() > 1) return;
  lock.unlock();
  eventfd_write(ready_event_.get(), 1);
}

void SocketThreads::takeReady(std::vector<engine::PeerId>& peers) {
  eventfd_t ignored = 0;
  eventfd_read(ready_event_.get(), &ignored);  // first, so that no later report is lost
  peers.clear();
  const std::lock_guard lock(mutex_);
  std::swap(peers, ready_);
}

void SocketThreads::serve(const char* name, int poller, void (ThreadedSocket::*work)()) {
  pthread_setname_np(pthread_self(), name);
  std::array<epoll_event, 32> events;
  while (true) {
    const int count = epoll_wait(poller, events.data(), events.size(), -1);
    for (const epoll_event& event : std::span(events).first(count > 0 ? count : 0)) {
      const engine::PeerId peer{event.data.u32};
      if (peer == engine::kNoPeer) return;
      std::unique_lock lock(mutex_);
      const auto found = sockets_.find(peer);
      if (found == sockets_.end()) continue;
      const std::shared_ptr<ThreadedSocket> socket = found->second;
      lock.unlock();
      ((*socket).*work)();
    }
  }
}

}  // namespace papilio::tcp
