// How the thread of a network waits for its GPU and its connections.
#pragma once

#include <algorithm>
#include <chrono>
#include <initializer_list>

#include "core/time.hpp"
#include "slices/device.hpp"

namespace papilio::slices {

using Clock = std::chrono::steady_clock;

// The longest sleep of a thread that must notice a request to stop.
inline constexpr Duration kLongestSleep = 20ms;

// How often an attempt that only waits reports its progress, and is checked for it.
inline Duration progressPeriod(Duration patience) {
  return std::clamp<Duration>(patience / 20, 5ms, 250ms);
}

// A GPU has no descriptor to wait on. Pauses that grow with the wait add little to its duration,
// and need few wakeups.
Duration pauseAfter(Duration waited);

// Sleeps until one of the descriptors is readable, and returns a bit for each that is.
unsigned awaitReadable(std::initializer_list<int> descriptors, Duration limit);

// Waits for a mark, or else for all work in the stream.
void awaitMark(Stream& stream, Stream::Mark mark);
inline void drain(Stream& stream) { awaitMark(stream, stream.mark()); }

}  // namespace papilio::slices
