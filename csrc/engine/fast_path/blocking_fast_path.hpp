// Attempts the shared-memory fast path (fast_path.hpp) on the thread that makes a blocking call.
// The engine attempts the other calls, in group/attempt_queue.hpp.
#pragma once

#include <memory>

#include "engine/engine_core.hpp"
#include "engine/fast_path/outcomes.hpp"

namespace papilio::engine {

class BlockingFastPath {
 public:
  BlockingFastPath(EngineCore& engine, const GroupConfig& config,
                   std::shared_ptr<GroupShared> shared)
      : engine_(engine), id_(config.id), outcomes_(config, std::move(shared)) {}

  bool takes(const RoundShape& shape) const { return outcomes_.eligible(shape); }
  // The shape must be one that it takes(), and the caller must hold the turn.
  void attempt(Seq seq, Attempt& sum);

  // Returns the attempt that was made for a submitted collective, or makes it now if the call is
  // blocking. If it was cancelled halfway, the ticket and the request describe the remainder.
  template <class Request>
  Attempt attemptFor(Ticket& ticket, Request& request) {
    Attempt* before = std::exchange(request.attempt, nullptr);
    Attempt sum = before != nullptr ? std::move(*before) : outcomes_.prepare(ticket, request);
    if (before == nullptr && request.awaited && sum.eligible) attempt(ticket.seq, sum);
    ticket.issued = sum.issued;
    if constexpr (std::is_same_v<Request, AllreduceRequest>) {
      if (sum.kept != 0) shorten(ticket, request, sum.kept);
    }
    return sum;
  }

 private:
  void shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by);

  EngineCore& engine_;
  const GroupId id_;
  const AttemptOutcomes outcomes_;
};

}  // namespace papilio::engine
