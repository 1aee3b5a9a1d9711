// Ends the process when one of its GPUs fails or hangs. Such a GPU cannot be used again, and the
// peers would wait for this rank as if it were busy. They continue as soon as it is dead, and its
// launcher restarts it.
#pragma once

#include <c10/core/Device.h>

#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "core/time.hpp"

namespace papilio::pg {

// Thread-safe. It starts its threads when it is first used.
class Watchdog {
 public:
  Watchdog();
  Watchdog(const Watchdog&) = delete;
  Watchdog& operator=(const Watchdog&) = delete;

  // From now on, the default stream of a CUDA device is probed, which finds faults outside of
  // collectives. The longest `limit` of all calls applies.
  void watch(c10::Device device, Duration limit);
  std::optional<c10::Device> lastWatched() const;
  // Runs `work`, which waits for the device. The process ends if it throws or exceeds `limit`.
  void guard(c10::Device device, const char* what, Duration limit,
             const std::function<void()>& work);
  // Returns whether some wait for a device has used up half of its limit.
  bool isHalfwayToExit() const;
  // Ends the probes, which must not outlive CUDA.
  void stop();

 private:
  struct State;
  const std::shared_ptr<State> state_;
};

// From now on, a stream may wait so long for a peer, so no shorter wait ends the process.
void allowStreamsToWait(Duration limit);

// The program gets a moment to print an exception of its own.
[[noreturn]] void exitBecause(const std::string& why);
[[noreturn]] void exitForDevice(c10::Device device, const std::string& why);

}  // namespace papilio::pg
