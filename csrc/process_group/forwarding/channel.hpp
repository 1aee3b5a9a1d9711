// One instance of torch's NCCL backend, made as for a script, and what is known of the calls that
// it has yet to finish. Thread-safe.
#pragma once

#include <c10/core/Event.h>

#include <atomic>
#include <mutex>

#include "core/contributor_set.hpp"
#include "process_group/collectives/coalescing.hpp"
#include "process_group/device/nccl_request.hpp"

namespace papilio::pg {

class Channel {
 public:
  using Launch = std::function<WorkPtr(c10d::Backend&)>;

  Channel(ContributorSet ranks, c10::Device device, MakeNccl make, NcclRequest request)
      : ranks_(ranks), device_(device), make_(std::move(make)), request_(std::move(request)) {}

  const ContributorSet& ranks() const { return ranks_; }
  // The first call starts NCCL, which waits for all ranks. Returns what `launch` returns, which is
  // null or ordered in the current stream unless the call `is_async`.
  WorkPtr run(bool is_async, const Launch& launch);
  // The current stream waits for the calls so far.
  void precedeCurrentStream();

  // Asks the device whether the last call has ended, and so may block.
  void poll();
  // As of the last poll(). It makes no CUDA call.
  bool isBusy() const { return begun_ != ended_; }
  c10::intrusive_ptr<c10d::Backend> backend() const;  // null before the start

 private:
  // NCCL ends the calls of a communicator in order, so the last one stands for all.
  struct LastCall {
    std::uint64_t number;
    WorkPtr work;
    c10::Event end;  // if there is no Work
  };

  std::shared_ptr<LastCall> last() const;

  const ContributorSet ranks_;
  const c10::Device device_;
  const MakeNccl make_;
  const NcclRequest request_;
  std::atomic<std::uint64_t> begun_{0};
  std::atomic<std::uint64_t> ended_{0};
  std::mutex running_;        // held in run()
  mutable std::mutex mutex_;  // guards the following, and is never held during a CUDA call
  c10::intrusive_ptr<c10d::Backend> backend_;
  std::shared_ptr<LastCall> last_;
};

}  // namespace papilio::pg
