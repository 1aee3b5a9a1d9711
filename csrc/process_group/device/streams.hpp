// The streams on which Papilio works, and how its threads prepare to use a device. Thread-safe.
#pragma once

#include <c10/core/Event.h>
#include <c10/core/Stream.h>

#include <functional>

namespace papilio::pg {

// Nothing on these streams ever waits for the program's work or for a peer. There are two per
// device, so that both of its copy engines can run.
c10::Stream inboundStream(c10::Device device);
c10::Stream outboundStream(c10::Device device);
// Another stream, for work that does wait.
c10::Stream takeStream(c10::Device device);

// For Papilio's own threads. A new thread's device is 0, where any CUDA call would create a
// context. Its calls must also not break a graph that another thread is capturing.
void adoptDevice(c10::Device device);

// Polls, because a blocking wait could not be given up. Returns false if `give_up` ended it.
bool awaitEvent(const c10::Event& event, const std::function<bool()>& give_up);

}  // namespace papilio::pg
