#include "engine/short_way.hpp"

#include <stdexcept>

#include "engine/remainder.hpp"

namespace papilio::engine {

namespace {

constexpr const char* kBadMemory =
    "a result is damaged in the memory of this host, and so is what it was made of: test that "
    "memory";
constexpr const char* kBadTally =
    "how far a sum has come is damaged in the memory of this host: test that memory";

}  // namespace

ShortWay::ShortWay(EngineCore& engine, const GroupConfig& config,
                   std::shared_ptr<GroupShared> shared)
    : engine_(engine),
      shared_(std::move(shared)),
      id_(config.id),
      view_(config.view),
      me_(config.rank),
      size_(config.size),
      weight_(config.options.weight),
      fallback_(config.options.fallback),
      near_(config.options.near) {}

bool ShortWay::take(Ticket& ticket, AllreduceRequest& request, std::unique_lock<std::mutex>& lock) {
  const bool plain = !request.combines && !request.by_reference && !request.on_device;
  const bool fits = request.awaited && plain && sums(request.shape.kind);
  auto* tensor = static_cast<std::byte*>(request.data);
  const auto kept = attempt(ticket, {request.shape, tensor, fits, request.expendable}, lock);
  if (kept.value_or(0) != 0) shorten(ticket, request, *kept);
  return !kept;
}

bool ShortWay::take(const Ticket& ticket, const StrictRequest& request,
                    std::unique_lock<std::mutex>& lock) {
  const bool fits = request.awaited && request.in_place;
  return !attempt(ticket, {request.shape, request.in_place.value_or(nullptr), fits, false}, lock);
}

std::optional<std::uint16_t> ShortWay::admission(Seq seq, const Attempt& call) {
  if (!call.fits || !Huddle::takes(size_, call.shape, weight_)) return std::nullopt;
  std::optional<std::uint16_t> out;
  engine_.runHere([&] {
    GroupRuntime* group = engine_.group(id_);
    if (group == nullptr || !group->huddles().allow(seq, call.shape)) return;
    out = group->machine().witnessFor(seq);
  });
  return out;
}

std::optional<std::uint64_t> ShortWay::attempt(const Ticket& ticket, const Attempt& call,
                                               std::unique_lock<std::mutex>& lock) {
  if (!near_ || !origin_.here()) return 0;
  const Seq seq = ticket.seq;
  auto witness = admission(seq, call);
  std::shared_ptr<Huddle> huddle;
  {
    std::lock_guard guard(shared_->mutex);
    huddle = shared_->huddle;
    if (shared_->aborted) witness.reset();
  }
  if (!huddle) return 0;
  if (!huddle->allHaveIt() || !witness) {
    huddle->callOff(seq);
    return 0;
  }
  huddle->post(seq, call.shape, call.tensor, *witness);
  const bool off = huddle->await() == Huddle::End::off;
  if (const auto kept = off ? huddle->breakOff() : std::nullopt) return kept;
  if (off || !huddle->take()) {
    const char* why = off ? kBadTally : kBadMemory;
    engine_.post([why] { throw std::runtime_error(why); });  // others go on with that result
    lock.unlock();
    ticket.fail(call.shape, fault::ErrorKind::aborted, why);
    return std::nullopt;
  }
  const auto book = [engine = &engine_, id = id_, huddle = std::move(huddle), seq,
                     shape = call.shape, spare = call.expendable] {
    if (GroupRuntime* group = engine->group(id))
      group->huddles().onDone(*huddle, seq, shape, spare);
  };
  if (!engine_.runHere(book)) engine_.post(book);
  complete(ticket, call.shape, lock);
  return std::nullopt;
}

void ShortWay::shorten(Ticket& ticket, AllreduceRequest& request, std::uint64_t by) {
  const Remainder rest{static_cast<std::byte*>(request.data),
                       request.shape,
                       ofAll(request.shape, by),
                       fallback_,
                       me_,
                       request.places};
  request.data = rest.data();
  request.shape.numel = rest.numel();
  const auto book = [engine = &engine_, id = id_, bytes = rest.data() - rest.tensor] {
    if (GroupRuntime* group = engine->group(id)) group->huddles().onBrokenOff(bytes);
  };
  engine_.post(book, false);
  ticket.done = [rest, shared = shared_, done = std::move(ticket.done)](const Completion& end) {
    const Completion whole = rest.conclude(end);
    {
      std::lock_guard guard(shared->mutex);
      fault::Report* kept = shared->reports.find(whole.seq);
      kept != nullptr ? static_cast<void>(*kept = whole.report) : shared->reports.add(whole.report);
    }
    if (done) done(whole);
  };
}

fault::ReportChunk ShortWay::ofAll(const RoundShape& shape, std::uint64_t numel) const {
  const double weight = (shape.strict ? 1.0 : static_cast<double>(weight_)) * size_;
  return {0, numel, fault::Source::reduced, ContributorSet::firstN(size_), weight};
}

void ShortWay::complete(const Ticket& ticket, const RoundShape& shape,
                        std::unique_lock<std::mutex>& lock) {
  thread_local std::vector<fault::ReportChunk> room;
  Completion completion;
  fault::Report& report = completion.report;
  completion.seq = report.seq = ticket.seq;
  report.shape = shape;
  report.view = view_;
  report.nbytes = shape.numel * elementSize(shape.dtype);
  report.chunks = std::move(room);
  report.chunks.assign(1, ofAll(shape, shape.numel));
  report.elapsed = Ticket::Clock::now() - ticket.issued;
  {
    std::lock_guard guard(shared_->mutex);
    shared_->reports.add(report);
  }
  lock.unlock();  // it may submit again
  if (ticket.done) ticket.done(completion);
  room = std::move(report.chunks);
}

}  // namespace papilio::engine
