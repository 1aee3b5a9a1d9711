// Follows the program's forward passes, backward passes and updates, for fault/absence.hpp.
//
// It sees the passes in the few operators that apply a model's weights, so it needs no hook on a
// module, and also sees compiled models. papilio/_backend/runtime/_program.py reports the rest.
// Forward passes and updates belong to the thread that runs them. A backward pass ends them on all
// threads, because autograd has threads of its own.
#pragma once

#include "fault/absence.hpp"

namespace papilio::pg {

// For a collective that this thread issues now.
fault::ProgramState programState();

bool inBackwardPass();  // of this thread

void markUnmodified();
void onTrainingMode(bool training);  // train() or eval() of a module with a trained matrix
void nestUpdate(int change);         // optimizer.step(), without its closure; it may be nested
void setIterating(bool iterating);   // the body of a job-driven loop

// While it exists, this thread's collectives are those of torch's own modules, which are right with
// any rank's data.
class ExemptCalls {
 public:
  ExemptCalls() { ++depth_; }
  ExemptCalls(const ExemptCalls&) = delete;
  ExemptCalls& operator=(const ExemptCalls&) = delete;
  ~ExemptCalls() { --depth_; }

  static bool active() { return depth_ > 0; }

 private:
  static inline thread_local int depth_ = 0;
};

}  // namespace papilio::pg
