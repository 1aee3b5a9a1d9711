#include "process_group/device/pending_writes.hpp"

#include <algorithm>

namespace papilio::pg {

namespace {

bool writesTo(const std::vector<Staged::Extent>& earlier, const Staged::Extent& used) {
  return std::ranges::any_of(earlier, [&](const Staged::Extent& one) {
    return one.written && one.start < used.stop && used.start < one.stop;
  });
}

}  // namespace

// Earlier calls have already copied their inputs, so only their outputs matter.
bool PendingWrites::follow(DeviceOp& op, const std::function<bool()>& give_up) {
  constexpr Duration kGiveUpPeriod = 20ms;
  Entry own{op.staged().extents(), op.finished()};
  const std::lock_guard lock(mutex_);
  std::erase_if(entries_, [](const Entry& entry) {
    return entry.finished.wait_for(0s) == std::future_status::ready;
  });
  for (const Entry& entry : entries_) {
    const auto overlaps = [&](const Staged::Extent& used) { return writesTo(entry.extents, used); };
    if (std::ranges::none_of(own.extents, overlaps)) continue;
    while (entry.finished.wait_for(kGiveUpPeriod) != std::future_status::ready) {
      if (give_up()) return false;
    }
  }
  entries_.push_back(std::move(own));
  return true;
}

}  // namespace papilio::pg
