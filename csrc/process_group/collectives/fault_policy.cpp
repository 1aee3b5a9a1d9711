#include "process_group/collectives/fault_policy.hpp"

#include <ATen/ThreadLocalPythonObjects.h>
#include <torch/csrc/python_headers.h>

#include "core/kinds.hpp"
#include "process_group/collectives/first_results.hpp"
#include "process_group/collectives/tensors.hpp"

namespace papilio::pg {

namespace {
constexpr std::uint64_t kLeastTolerant = 16;  // elements
thread_local ModeOverride own_override = ModeOverride::none;
std::atomic<bool> program_overrides{false};  // spares other programs the lookup
}  // namespace

ModeOverride modeOverride() {
  using Objects = at::impl::ThreadLocalPythonObjects;
  static const std::string key = "papilio.strict";
  if (own_override != ModeOverride::none || !program_overrides || !Objects::contains(key))
    return own_override;
  const auto& object = Objects::get(key);
  const PyObject* strict = object->ptr(&object->pyinterpreter());
  if (strict == Py_None) return ModeOverride::none;
  return strict == Py_True ? ModeOverride::strict : ModeOverride::tolerant;
}

ModeOverride exchangeModeOverride(ModeOverride mode) {
  if (mode == ModeOverride::strict || mode == ModeOverride::tolerant) program_overrides = true;
  return std::exchange(own_override, mode);
}

RoundShape shapeFor(OpKind kind, const at::Tensor& tensor) {
  RoundShape shape;
  shape.kind = kind;
  shape.dtype = dtypeOf(tensor);
  shape.numel = static_cast<std::uint64_t>(tensor.numel());
  if (modeOverride() == ModeOverride::internal) shape.fingerprint = kInternalFingerprint;
  return shape;
}

RoundShape reductionOf(OpKind kind, const at::Tensor& tensor, const c10d::ReduceOp& op) {
  RoundShape shape = shapeFor(kind, tensor);
  const Operation operation = operationOf(op, shape.dtype);
  shape.op = operation.op;
  shape.premul = operation.premul;
  return shape;
}

// A rank that is alone answers counts, flags and metrics, which are tiny, but averages no gradients
// before it may (trainAlone()). An average in a backward pass holds gradients, whatever its size.
bool FaultPolicy::tolerant(const RoundShape& shape) const {
  if (!averages(shape) || shape.numel == 0 || !goesOn()) return false;
  return modeOverride() == ModeOverride::tolerant || shape.numel >= kLeastTolerant ||
         agrees(shape) || (!trains_alone_ && inBackwardPass());
}

// `numel` is 0 if the inputs of a gather differ in size, so that none can substitute for another.
bool FaultPolicy::agrees(const RoundShape& shape) const {
  const bool counts =
      members_.standing() == Standing::member || (counts_alone_ && sums(shape.kind));
  return goesOn() && counts && (shape.numel != 0 || shape.kind == OpKind::barrier);
}

void FaultPolicy::requireUnreserved(const char* op) const {
  const pthread_t owner = reserved_for_.load(std::memory_order_relaxed);
  TORCH_CHECK_WITH(DistBackendError, owner == 0 || owner == pthread_self(), "papilio: ", op,
                   " of rank ", members_.ring().rank,
                   " cannot run while DiLoCo trains, because the members are at different steps. "
                   "Use this rank's own value, or call it after job.finish() or after the end of "
                   "job.steps() or job.batches()");
}

void FaultPolicy::requireEqualReplicas(const ActiveGroup& active, const char* op) const {
  const int reducer = active.faulty_reducer->load(std::memory_order_relaxed);
  TORCH_CHECK_WITH(DistBackendError, reducer < 0 || trains_alone_, "papilio: ", op, " of rank ",
                   active.ring.rank, " is refused, because rank ", reducer,
                   " has sent different averages to different ranks, so their models differ. Test "
                   "the memory of that rank's host, and start the job again from a checkpoint");
}

bool FaultPolicy::goesOn() const {
  switch (modeOverride()) {
    case ModeOverride::strict: return false;
    case ModeOverride::internal:
    case ModeOverride::tolerant: return true;
    case ModeOverride::none: break;
  }
  return mode_ != fault::Mode::strict;
}

// A program that has said attach(), tolerant() or "bounded" has said that it holds replicas.
bool FaultPolicy::isSharded() const {
  const bool replicas =
      holds_replicas_ || modeOverride() >= ModeOverride::tolerant || mode_ == fault::Mode::bounded;
  return !replicas && (inFunctionalCollective() || describesSharding(backend_.getGroupDesc()));
}

bool FaultPolicy::mayEndProcess() const {
  return modeOverride() == ModeOverride::none && mode_ == fault::Mode::consistent &&
         !holds_replicas_ && !keeps_errors_ && members_.standing() == Standing::member;
}

// The phase of the program may differ between the ranks, so it must not decide. A large gather
// raises in every phase, unless a job discards the step instead.
bool FaultPolicy::cannotSurviveLoss(const RoundShape& shape) {
  if (!mayEndProcess()) return false;
  const Settings& settings = members_.spec().settings;
  const auto size = static_cast<std::uint32_t>(backend_.getSize());
  const bool moves_parts = sharding_seen_.note(shape, size);
  if (shape.kind == OpKind::reduce_scatter || shape.kind == OpKind::alltoall) return true;
  if (isSharded()) {
    noteOwnShard();
    return shape.kind != OpKind::allreduce || settings.group.codec == Codec::raw;
  }
  if (ExemptCalls::active()) return false;
  if (moves_parts) return true;
  const bool is_large = shape.numel * elementSize(shape.dtype) * size > FirstResults::kMostBytes;
  if (shape.kind != OpKind::allgather || !is_large || trains_alone_ ||
      settings.substitute == "warn")
    return false;
  if (programState().trains) noteOwnShard();
  return true;
}

}  // namespace papilio::pg
