#include "process_group/work/work_done.hpp"

#include <ATen/core/ivalue_inl.h>

namespace papilio::pg {

namespace {

c10::intrusive_ptr<c10::ivalue::Future> futureOf(c10::IValue value) {
  auto future = c10::make_intrusive<c10::ivalue::Future>(value.type());
  future->markCompleted(std::move(value));
  return future;
}

}  // namespace

c10::intrusive_ptr<c10::ivalue::Future> WorkDone::getFuture() { return futureOf(result()); }

c10::intrusive_ptr<c10::ivalue::Future> WorkDone::getFutureResult() {
  return futureOf(static_cast<std::int64_t>(c10d::WorkResult::SUCCESS));
}

int WorkDone::sourceRank() const { TORCH_CHECK(false, kNoSource); }

float WorkDone::getDuration() const {
  TORCH_CHECK(terms_.timed, kNotTimed);
  return static_cast<float>(toSeconds(sum_.elapsed) * 1000.0);
}

}  // namespace papilio::pg
