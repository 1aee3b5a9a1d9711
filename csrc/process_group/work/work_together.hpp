// Several collectives that torch sees as one: what a coalesced call and a coalescing block return.
// They run at the same time; each keeps its own deadline, report and number.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include <functional>
#include <memory>
#include <vector>

#include "process_group/torch_compat.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

class WorkTogether final : public compat::Work {
 public:
  using Part = c10::intrusive_ptr<c10d::Work>;

  // `issue` gives the parts; none: complete at once. `outputs`: what result() and the future give.
  // A profiler shows it as one event from before `issue` to the end, unless `title` is null. The
  // ledger hears when the last part has ended and all ended well.
  WorkTogether(int rank, c10d::OpType type, const char* title,
               const std::vector<at::Tensor>& inputs,
               const std::function<std::vector<Part>()>& issue, std::vector<at::Tensor> outputs,
               const std::shared_ptr<WorkLedger>& ledger);

  bool isCompleted() override;
  bool isSuccess() const override;
  std::exception_ptr exception() const override;
  std::vector<at::Tensor> result() override { return outputs_; }
  // Waits for every part, whatever the first one says: their memory is in use until then. An
  // explicit timeout is for all of them together. Throws the first part's error.
  bool wait(std::chrono::milliseconds timeout = kNoTimeout) override;
  void synchronize() override;
  void abort() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override { return result_future_; }
  float getDuration() const override;  // of the longest part
  std::uint64_t getSequencenumber() const override;
  std::uint64_t getCompletionKey() const override { return key_; }

 private:
  // Ended before anybody knows of the end: the profiler may be gone then.
  class Recording;

  void unregister();

  const std::vector<Part> parts_;
  const std::shared_ptr<Recording> recording_;
  const std::vector<at::Tensor> outputs_;
  const std::uint64_t key_ = WorkLedger::newKey();
  c10::intrusive_ptr<c10::ivalue::Future> future_;
  c10::intrusive_ptr<c10::ivalue::Future> result_future_;
};

}  // namespace papilio::pg
