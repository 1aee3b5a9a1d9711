#include "engine/fast_path/outcomes.hpp"

#include <utility>

#include "core/kinds.hpp"
#include "engine/fast_path/remainder.hpp"

namespace papilio::engine {

AttemptOutcomes::AttemptOutcomes(const GroupConfig& config, std::shared_ptr<GroupShared> shared)
    : shared_(std::move(shared)),
      view_(config.view),
      me_(config.rank),
      topology_{.ranks = config.size,
                .shared_memory = config.options.near,
                .codec = config.options.codec,
                .weight = config.options.weight},
      fallback_(config.options.fallback) {}

bool AttemptOutcomes::eligible(const RoundShape& shape) const {
  return selectFastPath(shape, topology_) != Algorithm::none;
}

Attempt AttemptOutcomes::prepare(const Ticket& ticket, const AllreduceRequest& request) const {
  const bool relabels = request.places && request.places->relabel;  // only a round calls it
  const bool fits =
      !request.share && !relabels && sums(request.shape.kind) && eligible(request.shape);
  return {.shape = request.shape,
          .tensor = static_cast<std::byte*>(request.data),
          .expendable = request.expendable,
          .eligible = fits,
          .issued = ticket.issued};
}

Attempt AttemptOutcomes::prepare(const Ticket& ticket, const StrictRequest& request) const {
  return {.shape = request.shape,
          .tensor = request.in_place.value_or(nullptr),
          .eligible = request.in_place && eligible(request.shape),
          .issued = ticket.issued};
}

void AttemptOutcomes::record(Seq seq, Attempt& sum) const {
  sum.done = whole(seq, sum.shape);
  sum.done->elapsed = Ticket::Clock::now() - sum.issued;
  std::lock_guard guard(shared_->mutex);
  shared_->reports.add(*sum.done);
}

void AttemptOutcomes::finish(const Ticket& ticket, const Attempt& sum) {
  if (!sum.done) return ticket.fail(sum.shape, fault::ErrorKind::aborted, sum.failure);
  if (!ticket.done) return;
  thread_local std::vector<fault::ReportChunk> storage;
  Completion completion{ticket.seq, sum.done->report(std::move(storage)), {}, std::nullopt};
  ticket.done(completion);
  storage = std::move(completion.report.chunks);
}

void AttemptOutcomes::shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by,
                              OnFallback on_fallback) const {
  const Remainder rest{static_cast<std::byte*>(request.data),
                       request.shape,
                       whole(ticket.seq, request.shape).first(by),
                       fallback_,
                       me_,
                       request.places};
  request.data = rest.data();
  request.shape.numel = rest.numel();
  ticket.done = [rest, shared = shared_, on_fallback = std::move(on_fallback),
                 done = std::move(ticket.done)](const Completion& end) mutable {
    if (Remainder::untouched(end))
      on_fallback(end.seq, rest.numel() * elementSize(rest.shape.dtype));
    const Completion whole = rest.conclude(end);
    {
      std::lock_guard guard(shared->mutex);
      fault::Report* kept = shared->reports.find(whole.seq);
      kept != nullptr ? static_cast<void>(*kept = whole.report) : shared->reports.add(whole.report);
    }
    if (done) done(whole);
  };
}

}  // namespace papilio::engine
