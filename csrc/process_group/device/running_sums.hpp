// The sums that NCCL runs in place, in a stream of the group, while a running vote commits them
// (fault/running_vote.hpp). Each has a backup of its tensor.
//
// The issuing thread launches a call if the rules allow it, and the device thread otherwise. A
// kernel that waits for a peer can block every CUDA call of the process, so the device thread
// learns of a launched call's progress from marks that the stream copies to pinned memory.
#pragma once

#include <condition_variable>
#include <deque>
#include <mutex>

#include "fault/running_vote.hpp"
#include "process_group/device/communicator.hpp"
#include "process_group/device/gpu_call.hpp"

namespace papilio::pg {

class RunningSums {
 public:
  using Finished = std::vector<fault::RunningVote::Finished>;
  // What the ranks of a vote have agreed on.
  struct Terms {
    std::shared_ptr<Communicator> communicator;
    std::uint32_t members = 0;
    // This rank multiplies its tensor by `weight`, and the weights add up to `total`.
    double weight = 1;
    double total = 0;
    bool spans_hosts = false;  // the ranks then compare checksums
  };

  RunningSums(const fault::GroupOptions& options, std::uint32_t size)
      : patience_(options.patience),
        scans_(options.nonfinite == fault::NonFinite::drop),
        size_(size) {}

  // The issuing thread calls it for every large average. It waits if there is no room for a launch.
  void issue(const std::shared_ptr<GpuCall>& call);

  // The device thread calls the others, and `call` is the oldest one.
  // Returns false if the call is launched and has to be given up. With `is_closing`, it waits until
  // the sum has ended or NCCL has failed; otherwise only for a moment after the input is ready.
  bool await(GpuCall& call, const Ballots& ballots, bool is_closing);
  Finished finished();
  void describe(fault::HostBallot& ballot, const Finished& finished);
  GpuCalls oldest(std::size_t count);
  void onVerdict(const fault::RunVerdict& verdict, Terms terms);
  bool isOpened();
  // The call takes another path. If it was launched, this runs `abort` and restores all launched
  // calls.
  void retire(GpuCall& call, const std::function<void()>& abort);

 private:
  // The stream writes each with one aligned copy.
  struct Marks {
    std::int64_t has_input;
    std::int64_t has_finished;
    std::int64_t checksum;
    double magnitude;
  };
  struct Entry {
    std::shared_ptr<GpuCall> call;
    bool is_issuing = true;  // the device thread must leave its launch to the issuing thread
    std::size_t slot = 0;
  };

  // The mutex is held.
  GpuCall* next(bool is_issuing);
  bool hasRoomFor(const GpuCall& call) const;
  Marks marksOf(const Entry& entry) const;

  bool launchNext(bool is_issuing);
  void prepare(DeviceOp& op);
  void enqueue(const GpuCall& call, std::size_t slot, const Terms& terms);
  bool enqueueSum(const at::Tensor& values, const RoundShape& shape, const Terms& terms);
  void mark(std::size_t slot, std::size_t offset, const at::Tensor& value);

  const Duration patience_;
  const bool scans_;
  const std::uint32_t size_;

  std::mutex mutex_;  // guards the following, and is never held during a CUDA call
  std::condition_variable changed_;
  fault::RunningVote vote_;
  std::deque<Entry> entries_;  // the same calls
  std::size_t launches_ = 0;
  Terms terms_;

  std::mutex launching_;  // guards the following, and orders the work in the stream
  std::optional<c10::Stream> stream_;
  at::Tensor marks_;
  at::Tensor one_;
  at::Tensor divisor_;
  bool was_interrupted_ = false;  // NCCL may still launch a kernel
};

}  // namespace papilio::pg
