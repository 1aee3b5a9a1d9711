// Gives a socket the pages of a payload in place of a copy. The kernel reads them until the
// receiver has taken the bytes, and does not say when that is: the receiver has to (stream.hpp).
#pragma once

#include <sys/types.h>

#include <atomic>
#include <cstddef>
#include <span>

#include "engine/descriptor.hpp"

namespace papilio::tcp {

using engine::Descriptor;

// One thread at a time may lend. After its first call, works() is thread-safe.
class Lender {
 public:
  // False: this system does not let it (a sandbox, no descriptors), and copies have to do.
  bool works();
  // As send() on a socket that does not block: how many bytes it has taken, or -1 and errno. 0: it
  // does not work any more.
  ssize_t lend(int socket, std::span<const std::byte> bytes);

 private:
  void open();

  bool tried_ = false;
  std::atomic<bool> works_{false};
  // Pages get to a socket only by a pipe. It is empty between calls, so one serves all sockets.
  Descriptor into_;
  Descriptor out_of_;
  Descriptor nowhere_;  // for what a socket had no room for
};

}  // namespace papilio::tcp
