// A sum that had ended well before its call returned. It answers as a WorkPapilio would, and costs
// next to nothing until it is asked.
#pragma once

#include <torch/csrc/distributed/c10d/Work.hpp>

#include "engine/fast_path/attempt.hpp"
#include "fault/options.hpp"
#include "process_group/torch_compat.hpp"
#include "process_group/work/work_ledger.hpp"

namespace papilio::pg {

class WorkDone final : public compat::Work {
 public:
  // As a WorkPapilio has them.
  struct Terms {
    int rank;
    fault::Mode mode;
    std::uint64_t number;
    std::chrono::milliseconds timeout;
    bool timed;
  };
  WorkDone(at::Tensor tensor, const engine::WholeSum& sum, const Terms& terms)
      : Work(terms.rank, c10d::OpType::ALLREDUCE),
        tensor_(std::move(tensor)),
        sum_(sum),
        terms_(terms) {
    completed_ = true;
  }

  std::vector<at::Tensor> result() override { return {tensor_}; }
  bool wait(std::chrono::milliseconds) override {
    synchronize();
    return true;
  }
  int sourceRank() const override;
  void abort() override {}
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override;
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override;
  float getDuration() const override;
  std::uint64_t getSequencenumber() const override { return terms_.number; }
  std::chrono::milliseconds getTimeout() const override { return terms_.timeout; }
  std::uint64_t getCompletionKey() const override { return key_; }

  fault::Report report() const { return sum_.report(); }
  fault::Mode mode() const { return terms_.mode; }

 private:
  const at::Tensor tensor_;
  const engine::WholeSum sum_;
  const Terms terms_;
  const std::uint64_t key_ = WorkLedger::newKey();
};

}  // namespace papilio::pg
