#include "fault/absence.hpp"

#include "core/kinds.hpp"

namespace papilio::fault {

namespace {
constexpr std::uint64_t kFewScalars = 4;  // such as a count of tokens, a flag or a logged loss
}  // namespace

Need needOf(const RoundShape& shape, const ProgramState& program) {
  if (shape.kind == OpKind::barrier)
    return program.unmodified && !program.trains ? Need::barrier : Need::none;
  if (shape.kind == OpKind::broadcast) return Need::root;
  if (program.phase == Phase::evaluation) return Need::evaluation;
  const bool reduces = sums(shape.kind);
  const bool is_small = shape.numel <= kFewScalars;
  if (program.phase == Phase::update) {
    // A gather or a sum may assemble the parts of an update, whereas a mean stays right.
    return reduces && (is_small || shape.op == ReduceOp::avg) ? Need::none : Need::update;
  }
  if (is_small && program.trains) return Need::none;
  if (!reduces) return Need::gather;
  if (program.phase == Phase::forward) return Need::forward;
  if (!isLinear(shape.op)) return Need::reduction;
  return program.trains ? Need::none : Need::setup;
}

Answer answerTo(Need need, const ProgramState& program, bool accepts) {
  if (program.phase == Phase::update) return Answer::fail_update;
  if (accepts) return Answer::warn;
  if (need == Need::setup) return Answer::fail_training;
  return program.discardable ? Answer::discard_step : Answer::fail;
}

const char* reasonOf(Need need) {
  switch (need) {
    case Need::evaluation:
      return "it follows model.eval() or a forward pass without gradients, and an evaluation "
             "would lack that rank's samples";
    case Need::forward:
      return "a reduction in a forward pass may add partial results, as in tensor parallelism";
    case Need::update:
      return "within optimizer.step(), it may assemble the ranks' parts of an update";
    case Need::gather: return "only that rank has its part of the result";
    case Need::reduction: return "only a sum or a mean can be estimated from the other ranks";
    case Need::root: return "only the root has the data";
    case Need::barrier: return "before the training, that rank may have had data to prepare";
    case Need::setup: return "a sum before the training may add the statistics of the ranks' data";
    case Need::none: break;
  }
  return "";
}

}  // namespace papilio::fault
