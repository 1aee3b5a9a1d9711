// Wakes the progress thread, or a thread that drives in its place. Each has a doorbell, and at most
// one also has the other transport's descriptor. While a thread works on that transport, none is
// woken for it, because two threads would take turns with cold caches.
#pragma once

#include "shm_transport/doorbell.hpp"
#include "shm_transport/segment_layout.hpp"

namespace papilio::shm {

class Wakers {
 public:
  // `other_fd`: -1 for none. Throws std::runtime_error.
  explicit Wakers(int other_fd) : other_fd_(other_fd) {}

  int fd(Sleeper who) const { return of(who).epoll; }  // to sleep on
  int bellFd(Sleeper who) const { return of(who).bell.writeFd(); }
  // The other transport is armed, and wakes `who`. With `nobody`, it may have work.
  void watchOther(Sleeper who);
  bool otherQuiet() const { return watcher_ != nullptr; }
  // Takes note of what has shown, after that one's sleep or without any.
  void look(Sleeper slept);

 private:
  struct One {
    explicit One(int other_fd);
    ~One();
    Doorbell bell;
    int epoll;
  };
  const One& of(Sleeper who) const { return who == Sleeper::waiter ? waiter_ : progress_; }

  int other_fd_;
  One progress_{other_fd_};
  One waiter_{other_fd_};
  const One* watcher_ = nullptr;
};

}  // namespace papilio::shm
