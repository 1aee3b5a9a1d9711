#include "process_group/device/pending_writes.hpp"

#include <algorithm>

namespace papilio::pg {

namespace {

using Extents = std::vector<Staged::Extent>;

bool overwrites(const Extents& earlier, const Extents& later) {
  return std::ranges::any_of(earlier, [&](const Staged::Extent& written) {
    return written.written && std::ranges::any_of(later, [&](const Staged::Extent& used) {
             return written.start < used.stop && used.start < written.stop;
           });
  });
}

}  // namespace

bool writesTo(DeviceOp& earlier, DeviceOp& later) {
  return overwrites(earlier.staged().extents(), later.staged().extents());
}

bool PendingWrites::affect(DeviceOp& op) {
  const Extents used = op.staged().extents();
  const std::lock_guard lock(mutex_);
  return std::ranges::any_of(entries_, [&](const Entry& entry) {
    return overwrites(entry.extents, used) &&
           entry.finished.wait_for(0s) != std::future_status::ready;
  });
}

// Earlier calls have already copied their inputs, so only their outputs matter.
bool PendingWrites::follow(DeviceOp& op, const std::function<bool()>& give_up) {
  constexpr Duration kGiveUpPeriod = 20ms;
  Entry own{op.staged().extents(), op.finished()};
  const std::lock_guard lock(mutex_);
  std::erase_if(entries_, [](const Entry& entry) {
    return entry.finished.wait_for(0s) == std::future_status::ready;
  });
  for (const Entry& entry : entries_) {
    if (!overwrites(entry.extents, own.extents)) continue;
    while (entry.finished.wait_for(kGiveUpPeriod) != std::future_status::ready) {
      if (give_up()) return false;
    }
  }
  entries_.push_back(std::move(own));
  return true;
}

}  // namespace papilio::pg
