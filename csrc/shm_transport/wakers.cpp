#include "shm_transport/wakers.hpp"

#include <sys/epoll.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <span>
#include <system_error>

namespace papilio::shm {

namespace {

bool watch(int epoll, int operation, int fd, std::uint32_t events) {
  epoll_event event{events, {.fd = fd}};
  return fd < 0 || epoll_ctl(epoll, operation, fd, &event) == 0;
}

[[noreturn]] void failToWatch(int error) {
  throw std::system_error(error, std::generic_category(), "watching the transports (epoll)");
}

}  // namespace

Wakers::One::One(int other_fd) : epoll(epoll_create1(EPOLL_CLOEXEC)) {
  if (epoll < 0) failToWatch(errno);
  if (watch(epoll, EPOLL_CTL_ADD, bell.readFd(), EPOLLIN) &&
      watch(epoll, EPOLL_CTL_ADD, other_fd, 0)) {
    return;
  }
  const int error = errno;
  close(epoll);
  failToWatch(error);
}

Wakers::One::~One() { close(epoll); }

void Wakers::watchOther(Sleeper who) {
  // A transport that is not in use stays with the progress thread, which saves the system calls.
  if (who == Sleeper::waiter && otherQuiet()) return;
  const One* next = who == Sleeper::nobody ? nullptr : &of(who);
  if (next == watcher_) return;
  if (watcher_ != nullptr && !watch(watcher_->epoll, EPOLL_CTL_MOD, other_fd_, 0))
    failToWatch(errno);
  if (next != nullptr && !watch(next->epoll, EPOLL_CTL_MOD, other_fd_, EPOLLIN)) failToWatch(errno);
  watcher_ = next;
}

void Wakers::look(Sleeper slept) {
  if (slept == Sleeper::waiter) waiter_.bell.drain();
  if (watcher_ == &waiter_) watchOther(Sleeper::nobody);
  std::array<epoll_event, 2> ready;
  const int count = epoll_wait(progress_.epoll, ready.data(), ready.size(), 0);
  for (const epoll_event& event : std::span(ready).first(count > 0 ? count : 0)) {
    event.data.fd == other_fd_ ? watchOther(Sleeper::nobody) : progress_.bell.drain();
  }
}

}  // namespace papilio::shm
