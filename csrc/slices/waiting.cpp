#include "slices/waiting.hpp"

#include <poll.h>

#include <algorithm>
#include <array>

namespace papilio::slices {

Duration pauseAfter(Duration waited) {
  return std::clamp<Duration>(waited / 8, 20us, kLongestSleep);
}

unsigned awaitReadable(std::initializer_list<int> descriptors, Duration limit) {
  std::array<pollfd, 4> watched{};
  std::size_t count = 0;
  for (const int descriptor : descriptors) watched.at(count++) = {descriptor, POLLIN, 0};
  const timespec timeout{limit / 1s, (limit % 1s).count()};
  if (ppoll(watched.data(), count, &timeout, nullptr) <= 0) return 0;
  unsigned readable = 0;
  for (std::size_t index = 0; index < count; ++index) {
    if (watched[index].revents != 0) readable |= 1U << index;
  }
  return readable;
}

void awaitMark(Stream& stream, Stream::Mark mark) {
  const auto began = Clock::now();
  while (stream.reached() < mark) awaitReadable({}, pauseAfter(Clock::now() - began));
}

}  // namespace papilio::slices
