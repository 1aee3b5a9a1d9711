#include "engine/fast_path/short_way.hpp"

#include <stdexcept>
#include <utility>

#include "engine/fast_path/remainder.hpp"

namespace papilio::engine {

namespace {

constexpr const char* kBadMemory =
    "an all-reduce result and its inputs in shared memory are corrupted; test this host's "
    "memory";
constexpr const char* kBadTally =
    "the all-reduce progress counter in shared memory is corrupted; test this host's memory";

}  // namespace

ShortWay::ShortWay(EngineCore& engine, const GroupConfig& config,
                   std::shared_ptr<GroupShared> shared)
    : engine_(engine),
      shared_(std::move(shared)),
      id_(config.id),
      view_(config.view),
      me_(config.rank),
      topology_{.ranks = config.size,
                .shared_memory = config.options.near,
                .codec = config.options.codec,
                .weight = config.options.weight},
      fallback_(config.options.fallback) {}

bool ShortWay::takes(const RoundShape& shape) const {
  return selectFastPath(shape, topology_) != Algorithm::none;
}

bool ShortWay::take(Ticket& ticket, AllreduceRequest& request, std::unique_lock<std::mutex>& turn) {
  const bool plain = !request.share && !request.on_device;
  const bool fits = request.awaited && plain && sums(request.shape.kind);
  Attempt own{request.shape, static_cast<std::byte*>(request.data), request.expendable};
  const Attempt* before = std::exchange(request.attempt, nullptr);
  const Attempt& sum = before != nullptr ? *before : attemptIf(fits, ticket, own);
  if (sum.kept != 0) shorten(ticket, request, sum.kept);
  return conclude(ticket, sum, turn);
}

bool ShortWay::take(Ticket& ticket, StrictRequest& request, std::unique_lock<std::mutex>& turn) {
  const bool fits = request.awaited && request.in_place;
  Attempt own{request.shape, request.in_place.value_or(nullptr)};
  const Attempt* before = std::exchange(request.attempt, nullptr);
  return conclude(ticket, before != nullptr ? *before : attemptIf(fits, ticket, own), turn);
}

Attempt& ShortWay::attemptIf(bool fits, const Ticket& ticket, Attempt& sum) {
  sum.issued = ticket.issued;
  if (fits && takes(sum.shape)) {
    attempt(ticket.seq, sum);
  } else if (topology_.shared_memory) {
    enter(ticket.seq, false);
  }
  return sum;
}

bool ShortWay::conclude(Ticket& ticket, const Attempt& sum, std::unique_lock<std::mutex>& turn) {
  ticket.issued = sum.issued;
  if (!sum.done && sum.failure == nullptr) return false;
  turn.unlock();  // it may submit again
  if (!sum.done) {
    ticket.fail(sum.shape, fault::ErrorKind::aborted, sum.failure);
  } else if (ticket.done) {
    thread_local std::vector<fault::ReportChunk> room;
    Completion completion{ticket.seq, sum.done->report(std::move(room)), {}, std::nullopt};
    ticket.done(completion);
    room = std::move(completion.report.chunks);
  }
  return true;
}

std::optional<std::uint16_t> ShortWay::admission(Seq seq) {
  std::optional<std::uint16_t> out;
  engine_.runHere([&] {
    GroupRuntime* group = engine_.group(id_);
    if (group == nullptr || !group->huddles().allow(seq)) return;
    out = group->machine().witnessFor(seq);
  });
  return out;
}

std::shared_ptr<Huddle> ShortWay::enter(Seq seq, bool admitted) {
  if (!origin_.here()) return nullptr;
  std::shared_ptr<Huddle> huddle;
  {
    std::lock_guard guard(shared_->mutex);
    huddle = shared_->huddle;
    admitted = admitted && !shared_->aborted;
  }
  if (!huddle || (huddle->allHaveIt() && admitted)) return huddle;
  huddle->callOff(seq);
  return nullptr;
}

void ShortWay::attempt(Seq seq, Attempt& sum) {
  const auto witness = admission(seq);
  auto huddle = enter(seq, witness.has_value());
  if (!huddle) return;
  huddle->post(seq, sum.shape, sum.tensor, witness.value_or(0));
  const bool off = huddle->await() == Huddle::End::off;
  if (const auto kept = off ? huddle->breakOff() : std::nullopt) {
    sum.kept = *kept;
    return;
  }
  if (off || !huddle->take()) {
    sum.failure = off ? kBadTally : kBadMemory;
    // Others go on with that result.
    engine_.post([why = sum.failure] { throw std::runtime_error(why); });
    return;
  }
  const auto book = [engine = &engine_, id = id_, huddle = std::move(huddle), seq,
                     shape = sum.shape, spare = sum.expendable] {
    if (GroupRuntime* group = engine->group(id))
      group->huddles().onDone(*huddle, seq, shape, spare);
  };
  if (!engine_.runHere(book)) engine_.post(book);
  sum.done = whole(seq, sum.shape);
  sum.done->elapsed = Ticket::Clock::now() - sum.issued;
  std::lock_guard guard(shared_->mutex);
  shared_->reports.add(*sum.done);
}

void ShortWay::shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by) {
  const Remainder rest{static_cast<std::byte*>(request.data),
                       request.shape,
                       whole(ticket.seq, request.shape).first(by),
                       fallback_,
                       me_,
                       request.places};
  request.data = rest.data();
  request.shape.numel = rest.numel();
  const auto book = [engine = &engine_, id = id_, bytes = rest.data() - rest.tensor] {
    if (GroupRuntime* group = engine->group(id)) group->huddles().onBrokenOff(bytes);
  };
  engine_.post(book, false);
  ticket.done = [engine = &engine_, id = id_, rest, shared = shared_,
                 done = std::move(ticket.done)](const Completion& end) {
    if (Remainder::untouched(end)) {
      engine->post(
          [engine, id, seq = end.seq, bytes = rest.numel() * elementSize(rest.shape.dtype)] {
            if (GroupRuntime* group = engine->group(id))
              group->collectives().onFallback(seq, bytes);
          });
    }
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
