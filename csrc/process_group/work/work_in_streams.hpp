// Several Works of NCCL as one. Like them, it orders streams and does not block the host.
#pragma once

#include <c10/core/Event.h>

#include <vector>

#include "process_group/torch_compat.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

class WorkInStreams final : public compat::Work {
 public:
  using Part = c10::intrusive_ptr<c10d::Work>;

  // With a `device`, it also covers the work that is in the current stream of that device now.
  WorkInStreams(int rank, std::vector<Part> parts, std::vector<at::Tensor> outputs,
                std::optional<c10::Device> device = {});

  bool isCompleted() override;
  std::vector<at::Tensor> result() override { return outputs_; }
  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  void synchronize() override { wait(); }
  void blockCurrentStream() override { wait(); }
  // The current stream waits for the parts, and the future's consumers follow it.
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;
  bool hasFutureResult() const override { return false; }
  std::uint64_t getCompletionKey() const override { return key_; }

 private:
  const std::vector<Part> parts_;
  const std::vector<at::Tensor> outputs_;
  const std::optional<c10::Device> device_;
  c10::Event end_{c10::kCUDA};
  const std::uint64_t key_ = WorkLedger::newKey();
};

}  // namespace papilio::pg
