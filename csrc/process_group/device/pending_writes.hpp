// Orders the collectives of a group that use the same device memory. NCCL runs a group's calls in
// one stream, so scripts pass the output of one to the next without a wait() in between.
#pragma once

#include <functional>
#include <future>
#include <mutex>
#include <vector>

#include "process_group/device/device_op.hpp"

namespace papilio::pg {

// Whether the earlier call writes to a tensor of the later one.
bool writesTo(DeviceOp& earlier, DeviceOp& later);

class PendingWrites {
 public:
  // Call it in the order of issue. It waits until the earlier calls that write to the tensors of
  // `op` have finished, and returns false if `give_up` has ended the wait.
  bool follow(DeviceOp& op, const std::function<bool()>& give_up);
  // Whether follow() would have to wait now.
  bool affect(DeviceOp& op);

 private:
  struct Entry {
    std::vector<Staged::Extent> extents;
    std::shared_future<void> finished;
  };

  std::mutex mutex_;
  std::vector<Entry> entries_;
};

}  // namespace papilio::pg
