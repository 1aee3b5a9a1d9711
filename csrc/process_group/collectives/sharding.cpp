#include "process_group/collectives/sharding.hpp"

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/util/ScopeExit.h>
#include <torch/library.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <utility>

namespace papilio::pg {

namespace {

thread_local bool in_functional = false;
std::atomic<bool> has_own_shard = false;

void markFunctional(const c10::OperatorHandle& op, c10::DispatchKeySet keys,
                    torch::jit::Stack* stack) {
  const auto restore = c10::make_scope_exit(
      [before = std::exchange(in_functional, true)] { in_functional = before; });
  const c10::DispatchKeySet later(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
  op.redispatchBoxed(keys & later, stack);
}

// They end in the same functions of a backend as all other calls, with nothing to tell them by. But
// every call of an operator passes this key, for which torch has no kernel of theirs.
TORCH_LIBRARY_IMPL(_c10d_functional, BackendSelect, operators) {
  for (const char* name :
       {"all_reduce", "all_reduce_", "all_reduce_coalesced", "all_reduce_coalesced_",
        "all_gather_into_tensor", "all_gather_into_tensor_out", "all_gather_into_tensor_coalesced",
        "broadcast", "broadcast_"}) {
    operators.impl(name, torch::CppFunction::makeFromBoxedFunction<&markFunctional>());
  }
}

}  // namespace

bool inFunctionalCollective() { return in_functional; }

void noteOwnShard() { has_own_shard.store(true, std::memory_order_relaxed); }
bool hasOwnShard() { return has_own_shard.load(std::memory_order_relaxed); }

bool describesSharding(std::string_view description) {
  using namespace std::string_view_literals;
  if (description == "default_pg" || description == "undefined") return false;  // of most calls
  static constexpr std::array kWords{"tp"sv,       "mp"sv,     "pp"sv,       "cp"sv,
                                     "sp"sv,       "ep"sv,     "fsdp"sv,     "shard"sv,
                                     "tensor"sv,   "model"sv,  "pipeline"sv, "context"sv,
                                     "sequence"sv, "expert"sv, "parts"sv};
  const auto letter = [](unsigned char c) { return (c | 0x20) >= 'a' && (c | 0x20) <= 'z'; };
  const auto same = [](char any_case, char lower) { return (any_case | 0x20) == lower; };
  for (auto at = description.begin(); at != description.end();) {
    const auto end = std::find_if_not(at, description.end(), letter);
    for (const std::string_view word : kWords) {
      if (std::equal(at, end, word.begin(), word.end(), same)) return true;
    }
    at = std::find_if(end, description.end(), letter);
  }
  return false;
}

engine::DoneFn requiringAll(engine::DoneFn done) {
  return [done = std::move(done)](const engine::Completion& completion) mutable {
    const fault::Report& report = completion.report;
    if (completion.error || (report.blamed.empty() && report.late.empty())) return done(completion);
    engine::Completion failed = completion;
    fault::RoundError& error = failed.error;
    error.kind = fault::ErrorKind::peer_failed;
    error.ranks = report.late;
    error.reason = report.blamed.empty() ? Reason::slow : report.blamed.begin()->second;
    for (const auto& [rank, reason] : report.blamed) error.ranks.insert(rank);
    error.text =
        "this call operates on sharded state (DTensor, tensor parallelism), so it needs every "
        "rank; restart the job from a checkpoint. If the ranks hold replicas, call it inside "
        "papilio.tolerant()";
    done(failed);
  };
}

bool ScatteredWork::note(OpKind kind) {
  // Each object collective moves the sizes first, and then the bytes.
  static constexpr std::array kCalls{OpKind::allgather, OpKind::gather, OpKind::broadcast,
                                     OpKind::broadcast};
  const std::size_t remaining = remaining_.load(std::memory_order_relaxed);
  const bool expected = remaining > 0 && kCalls[kCalls.size() - remaining] == kind;
  const std::size_t next = expected ? remaining - 1 : 0;
  remaining_.store(kind == OpKind::scatter ? kCalls.size() : next, std::memory_order_relaxed);
  return expected;
}

}  // namespace papilio::pg
