#include "tcp_transport/lender.hpp"

#include <fcntl.h>
#include <pthread.h>
#include <sys/uio.h>

#include <array>
#include <cerrno>
#include <csignal>

namespace papilio::tcp {

namespace {

constexpr int kPipeBytes = 256 * 1024;  // a chunk in one call; a smaller pipe takes several

// There is no MSG_NOSIGNAL for splice(), and a program need not ignore SIGPIPE. The signal may come
// with a count of bytes too, when the connection ends in the middle.
ssize_t spliceQuietly(int from, int to, std::size_t bytes) {
  sigset_t pipe, before;
  sigemptyset(&pipe);
  sigaddset(&pipe, SIGPIPE);
  pthread_sigmask(SIG_BLOCK, &pipe, &before);
  const ssize_t taken = splice(from, nullptr, to, nullptr, bytes, SPLICE_F_NONBLOCK);
  const int error = errno;
  const timespec at_once{};
  if (taken != static_cast<ssize_t>(bytes)) sigtimedwait(&pipe, nullptr, &at_once);
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  errno = error;
  return taken;
}

}  // namespace

bool Lender::works() {
  if (!tried_) open();
  return works_;
}

void Lender::open() {
  tried_ = true;
  std::array<int, 2> ends{};
  if (pipe2(ends.data(), O_CLOEXEC | O_NONBLOCK) != 0) return;
  out_of_ = Descriptor(ends[0]);
  into_ = Descriptor(ends[1]);
  fcntl(into_.get(), F_SETPIPE_SZ, kPipeBytes);
  nowhere_ = Descriptor(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  works_ = static_cast<bool>(nowhere_);
}

ssize_t Lender::lend(int socket, std::span<const std::byte> bytes) {
  const iovec pages{const_cast<std::byte*>(bytes.data()), bytes.size()};
  const ssize_t piped = vmsplice(into_.get(), &pages, 1, SPLICE_F_NONBLOCK);
  if (piped <= 0) {
    works_ = false;
    return 0;
  }
  const ssize_t taken = spliceQuietly(out_of_.get(), socket, piped);
  const int error = errno;
  const ssize_t left = taken < 0 ? piped : piped - taken;
  if (left == 0) return taken;
  if (splice(out_of_.get(), nullptr, nowhere_.get(), nullptr, left, SPLICE_F_NONBLOCK) != left) {
    works_ = false;  // what stays in the pipe must never go to a socket
  }
  // Whatever else is wrong may be splice()'s alone: a copy finds out.
  if (taken < 0 && error != EAGAIN && error != EPIPE && error != ECONNRESET) works_ = false;
  errno = error;
  return taken < 0 && !works_ ? 0 : taken;
}

}  // namespace papilio::tcp
