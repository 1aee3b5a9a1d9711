// Orders the collectives of a group that use the same device memory. NCCL runs a group's calls in
// one stream, so scripts pass the output of one to the next without a wait() in between.
// Thread-safe.
#pragma once

#include <memory>
#include <mutex>
#include <vector>

#include "process_group/device/device_op.hpp"

namespace papilio::pg {

class OpenCalls {
 public:
  using Tensors = std::vector<at::Tensor>;

  // Call it in the order of issue. It tells the call its predecessors.
  void enter(DeviceOp& op);
  // Waits for the calls that a call with these tensors would follow.
  void awaitPredecessors(const Tensors& outputs, const Tensors& inputs);
  // Waits for all calls. Returns false if one has failed, and no wait() has raised that.
  bool awaitAll();

 private:
  using Extents = std::vector<Staged::Extent>;
  struct Entry {
    Extents extents;
    std::shared_ptr<Ending> ending;
  };

  // The mutex is held.
  void forgetFinished();
  std::vector<std::shared_ptr<const Ending>> predecessorsOf(const Extents& extents) const;

  std::mutex mutex_;
  std::vector<Entry> entries_;
  std::vector<std::shared_ptr<Ending>> failed_;
};

}  // namespace papilio::pg
