// The interpreter lock, for code that may be called with or without it.
#pragma once

#include <torch/csrc/python_headers.h>

namespace papilio::pg {

// Gives it up until the end of the scope, if this thread has it. For whoever is about to wait: the
// callback threads may need it to finish what is waited for. pybind11's guard would make this unit
// compile pybind11's internals.
class InterpreterRelease {
 public:
  InterpreterRelease()
      : state_(Py_IsInitialized() != 0 && PyGILState_Check() != 0 ? PyEval_SaveThread() : nullptr) {
  }
  InterpreterRelease(const InterpreterRelease&) = delete;
  InterpreterRelease& operator=(const InterpreterRelease&) = delete;
  ~InterpreterRelease() {
    if (state_ != nullptr) PyEval_RestoreThread(state_);
  }

 private:
  PyThreadState* state_;
};

}  // namespace papilio::pg
