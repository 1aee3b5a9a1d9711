#include "process_group/device/streams.hpp"

#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <chrono>
#include <mutex>
#include <thread>
#include <unordered_map>
#include <utility>

#include "process_group/device/capture_mode.hpp"

namespace papilio::pg {

namespace {

std::pair<c10::Stream, c10::Stream> streamsOf(c10::Device device) {
  static std::mutex mutex;
  static auto* all = new std::unordered_map<c10::Device, std::pair<c10::Stream, c10::Stream>>;
  const std::lock_guard lock(mutex);
  if (const auto found = all->find(device); found != all->end()) return found->second;
  const c10::impl::VirtualGuardImpl guard(device.type());
  const auto take = [&] { return guard.getStreamFromGlobalPool(device, /*isHighPriority=*/true); };
  return all->emplace(device, std::pair{take(), take()}).first->second;
}

}  // namespace

c10::Stream inboundStream(c10::Device device) { return streamsOf(device).first; }
c10::Stream outboundStream(c10::Device device) { return streamsOf(device).second; }

// torch hands out a fixed number of streams in turn.
c10::Stream takeStream(c10::Device device) {
  const auto [inbound, outbound] = streamsOf(device);
  const c10::impl::VirtualGuardImpl guard(device.type());
  while (true) {
    const c10::Stream stream = guard.getStreamFromGlobalPool(device, /*isHighPriority=*/true);
    if (stream != inbound && stream != outbound) return stream;
  }
}

void adoptDevice(c10::Device device) {
  thread_local std::optional<c10::Device> adopted;
  if (std::exchange(adopted, device) == device) return;
  c10::impl::VirtualGuardImpl(device.type()).setDevice(device);
  if (device.is_cuda()) relaxCapture();
}

bool awaitEvent(const c10::Event& event, const std::function<bool()>& give_up) {
  constexpr std::chrono::microseconds kLongestPause{200};
  for (std::chrono::microseconds pause{10}; !event.query();
       pause = std::min(2 * pause, kLongestPause)) {
    if (give_up()) return false;
    std::this_thread::sleep_for(pause);
  }
  return true;
}

}  // namespace papilio::pg
