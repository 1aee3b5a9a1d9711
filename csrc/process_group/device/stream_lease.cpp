#include "process_group/device/stream_lease.hpp"

#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <mutex>
#include <unordered_map>
#include <vector>

namespace papilio::pg {

namespace {

constexpr int kPoolSize = 32;

struct Streams {
  std::vector<c10::Stream> taken;  // the first is the shared one
  std::vector<c10::Stream> idle;
};

std::mutex streams_mutex;
Streams& streamsOf(c10::Device device) {
  static auto* all = new std::unordered_map<c10::Device, Streams>;
  return (*all)[device];
}

}  // namespace

StreamLease leaseStream(c10::Device device) {
  std::lock_guard lock(streams_mutex);
  auto& [taken, idle] = streamsOf(device);
  if (!idle.empty()) {
    const auto stream = idle.back();
    idle.pop_back();
    return {stream, true};
  }
  const c10::impl::VirtualGuardImpl guard(device.type());
  for (int tries = 0; tries < kPoolSize; ++tries) {
    const auto stream = guard.getStreamFromGlobalPool(device, /*isHighPriority=*/true);
    if (std::ranges::find(taken, stream) != taken.end()) continue;
    taken.push_back(stream);
    if (taken.size() > 1) return {stream, true};
  }
  return {taken.front(), false};
}

void returnStream(const StreamLease& lease) {
  std::lock_guard lock(streams_mutex);
  if (lease.exclusive) streamsOf(lease.stream.device()).idle.push_back(lease.stream);
}

}  // namespace papilio::pg
