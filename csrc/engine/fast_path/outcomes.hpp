// Turns a request into an attempt at the fast path, and the attempt's outcome into a report or a
// shorter request. Any thread may use it.
#pragma once

#include <functional>
#include <memory>

#include "engine/group/call.hpp"
#include "engine/group/context.hpp"

namespace papilio::engine {

class AttemptOutcomes {
 public:
  // Receives the size of a remainder that ended without any result.
  using OnFallback = std::function<void(Seq, std::uint64_t bytes)>;

  AttemptOutcomes(const GroupConfig& config, std::shared_ptr<GroupShared> shared);

  bool eligible(const RoundShape& shape) const;
  Attempt prepare(const Ticket& ticket, const AllreduceRequest& request) const;
  Attempt prepare(const Ticket& ticket, const StrictRequest& request) const;
  // Marks the attempt as done and stores its report.
  void record(Seq seq, Attempt& sum) const;
  // Runs the ticket's DoneFn for an attempt that is done or has a failure.
  static void finish(const Ticket& ticket, const Attempt& sum);
  // Removes the first `by` elements, which have their result, from the request.
  void shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by,
               OnFallback on_fallback) const;

 private:
  WholeSum whole(Seq seq, const RoundShape& shape) const {
    return {shape, seq, view_, topology_.ranks, topology_.weight, selectFastPath(shape, topology_)};
  }

  const std::shared_ptr<GroupShared> shared_;
  const ViewNumber view_;
  const Rank me_;
  const Topology topology_;
  const fault::Fallback fallback_;
};

}  // namespace papilio::engine
