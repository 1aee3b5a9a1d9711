#include "process_group/collectives/program_state.hpp"

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/AutogradState.h>
#include <torch/csrc/autograd/graph_task.h>
#include <torch/library.h>

#include <algorithm>
#include <atomic>
#include <utility>

#include "process_group/work/callback_threads.hpp"

namespace papilio::pg {

namespace {

using fault::Phase;

// What one thread has done since `period` last changed.
struct Passes {
  std::uint64_t period = 0;
  Phase last = Phase::other;
  bool awaits_backward = false;  // a forward pass has run with gradients
};

// It advances with each backward pass and update, and with each iteration of a job-driven loop.
std::atomic<std::uint64_t> period{0};
std::atomic<bool> has_trained{false};
std::atomic<bool> awaits_update{false};
std::atomic<bool> between_iterations{false};
thread_local Passes own_passes;
std::atomic<bool> is_unmodified{false};
thread_local bool in_eval_mode = false;  // it outlasts a backward pass, as for an input's gradient
thread_local int updates = 0;            // under way

Passes& passes() {
  const std::uint64_t now = period.load(std::memory_order_relaxed);
  if (own_passes.period != now) own_passes = {.period = now};
  return own_passes;
}

void beginPeriod(bool has_update_ahead) {
  period.fetch_add(1, std::memory_order_relaxed);
  has_trained.store(true, std::memory_order_relaxed);
  awaits_update.store(has_update_ahead, std::memory_order_relaxed);
}

// Its forward() runs with both modes of autograd off, whatever the caller's modes are. Compiled
// training graphs are such functions.
bool inAutogradFunction() {
  const auto& state = c10::AutogradState::get_tls_state();
  return !state.get_fw_grad_mode() && !state.get_inference_mode();
}

// A tensor subclass such as DTensor runs its inner tensors below all of the keys for wrappers.
bool inSubclassDispatch() {
  return c10::impl::tls_is_dispatch_key_excluded(c10::DispatchKey::Conjugate);
}

// A teacher or a momentum encoder runs without gradients before a step's backward pass.
void onForward(bool has_gradients) {
  Passes& own = passes();
  own.awaits_backward = !in_eval_mode && (has_gradients || own.awaits_backward);
  own.last = own.awaits_backward ? Phase::forward : Phase::evaluation;
  if (own.awaits_backward) awaits_update.store(true, std::memory_order_relaxed);
}

void onOperator(c10::ArrayRef<c10::IValue> arguments) {
  const auto requires_grad = [](const c10::IValue& one) {
    return one.isTensor() && one.toTensor().defined() && one.toTensor().requires_grad();
  };
  if (inBackwardPass()) return beginPeriod(true);
  // The callbacks of a communication hook, such as PowerSGD's, still belong to the backward pass.
  if (CallbackThreads::isCurrent()) return;
  const bool records = c10::GradMode::is_enabled();
  if (records && std::ranges::any_of(arguments, requires_grad)) {
    updates = 0;  // an update that has raised an error was never ended
    return onForward(true);
  }
  if (updates > 0) return;
  if (!records) return onForward(inAutogradFunction() && passes().last != Phase::evaluation);
  // This is a frozen model, or else the arithmetic of a benchmark.
  if (has_trained && !inSubclassDispatch()) onForward(false);
}

void watchOperator(const c10::OperatorHandle& op, c10::DispatchKeySet keys,
                   torch::jit::Stack* stack) {
  const bool is_traced = keys.has_backend(c10::BackendComponent::MetaBit);
  if (!is_traced) onOperator(torch::jit::last(*stack, op.schema().arguments().size()));
  const c10::DispatchKeySet later(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
  op.redispatchBoxed(keys & later, stack);
}

// Every call of an operator passes this key, for which torch has no kernel of these.
TORCH_LIBRARY_IMPL(aten, BackendSelect, operators) {
  for (const char* name : {"mm",
                           "mm.out",
                           "addmm",
                           "addmm.out",
                           "bmm",
                           "bmm.out",
                           "baddbmm",
                           "baddbmm.out",
                           "mv",
                           "addmv",
                           "_scaled_mm",
                           "convolution",
                           "convolution_backward",
                           "embedding",
                           "embedding_dense_backward",
                           "_embedding_bag",
                           "_embedding_bag_forward_only",
                           "_embedding_bag_backward",
                           "mkldnn_rnn_layer",
                           "mkldnn_rnn_layer_backward",
                           "_cudnn_rnn",
                           "_cudnn_rnn_backward"}) {
    operators.impl(name, torch::CppFunction::makeFromBoxedFunction<&watchOperator>());
  }
}

}  // namespace

bool inBackwardPass() { return torch::autograd::get_current_graph_task_id() != -1; }

fault::ProgramState programState() {
  Phase phase = Phase::other;
  if (inBackwardPass()) {
    beginPeriod(true);
  } else {
    phase = in_eval_mode ? Phase::evaluation : passes().last;
    if (phase == Phase::other && inAutogradFunction()) phase = Phase::forward;
  }
  if (updates > 0) phase = Phase::update;
  const bool in_step = phase != Phase::evaluation && phase != Phase::update && awaits_update;
  return {phase, has_trained, in_step && !between_iterations, is_unmodified};
}

void markUnmodified() { is_unmodified = true; }

// Loading a pretrained model also calls eval(), so that counts only after the first step.
void onTrainingMode(bool training) {
  if (std::exchange(in_eval_mode, !training && has_trained)) {
    passes().last = Phase::evaluation;
    passes().awaits_backward = false;
  }
}

void nestUpdate(int change) {
  updates = std::max(0, updates + change);
  if (change <= 0) return;
  in_eval_mode = false;
  beginPeriod(false);
}

void setIterating(bool iterating) {
  between_iterations = !iterating;
  if (!iterating) return;
  in_eval_mode = false;
  beginPeriod(true);
}

}  // namespace papilio::pg
