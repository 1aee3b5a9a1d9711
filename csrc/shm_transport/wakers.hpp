// What ends the sleep of the progress thread, and that of a thread that drives in its place: for
// each a doorbell, and for one of them at most the descriptor of the other lane. While somebody is
// at work on that lane nobody is woken for it: two threads would take turns, each with cold caches.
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
  // The other lane is armed, and wakes that one; `nobody`: it may have work.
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
