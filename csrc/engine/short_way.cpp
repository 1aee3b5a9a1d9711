#include "engine/short_way.hpp"

#include <stdexcept>

namespace papilio::engine {

namespace {

constexpr const char* kBadMemory =
    "a result is damaged in the memory of this host, and so is what it was made of: test that "
    "memory";

}  // namespace

ShortWay::ShortWay(EngineCore& engine, const GroupConfig& config, GroupShared& shared)
    : engine_(engine),
      shared_(shared),
      id_(config.id),
      view_(config.view),
      size_(config.size),
      weight_(config.options.weight),
      near_(config.options.near) {}

bool ShortWay::take(const Ticket& ticket, const AllreduceRequest& request,
                    std::unique_lock<std::mutex>& lock) {
  const bool plain = !request.combines && !request.by_reference && !request.on_device;
  const bool fits = request.awaited && plain && sums(request.shape.kind);
  auto* tensor = static_cast<std::byte*>(request.data);
  return take(ticket, {request.shape, tensor, fits, request.expendable}, lock);
}

bool ShortWay::take(const Ticket& ticket, const StrictRequest& request,
                    std::unique_lock<std::mutex>& lock) {
  const bool fits = request.awaited && request.in_place;
  return take(ticket, {request.shape, request.in_place.value_or(nullptr), fits, false}, lock);
}

std::optional<std::uint16_t> ShortWay::admission(Seq seq, const Attempt& call) {
  const std::uint64_t bytes = call.shape.numel * elementSize(call.shape.dtype);
  if (!call.fits || bytes > Huddle::capacity(size_)) return std::nullopt;
  std::optional<std::uint16_t> out;
  engine_.runHere([&] {
    GroupRuntime* group = engine_.group(id_);
    if (group == nullptr || !group->huddles().allow(seq, call.shape)) return;
    out = group->machine().witnessFor(seq);
  });
  return out;
}

bool ShortWay::take(const Ticket& ticket, const Attempt& call, std::unique_lock<std::mutex>& lock) {
  if (!near_ || !origin_.here()) return false;
  const Seq seq = ticket.seq;
  auto witness = admission(seq, call);
  std::shared_ptr<Huddle> huddle;
  {
    std::lock_guard guard(shared_.mutex);
    huddle = shared_.huddle;
    if (shared_.aborted) witness.reset();
  }
  if (!huddle) return false;
  if (!huddle->allHaveIt() || !witness) {
    huddle->callOff(seq);
    return false;
  }
  huddle->post(seq, call.shape, call.tensor, *witness);
  if (huddle->await() == Huddle::End::off) return false;
  if (!huddle->take()) {
    engine_.post([] { throw std::runtime_error(kBadMemory); });  // others go on with that result
    lock.unlock();
    ticket.fail(call.shape, fault::ErrorKind::aborted, kBadMemory);
    return true;
  }
  const auto book = [engine = &engine_, id = id_, huddle = std::move(huddle), seq,
                     shape = call.shape, spare = call.expendable] {
    if (GroupRuntime* group = engine->group(id))
      group->huddles().onDone(*huddle, seq, shape, spare);
  };
  if (!engine_.runHere(book)) engine_.post(book);
  complete(ticket, call.shape, lock);
  return true;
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
  const double weight = (shape.strict ? 1.0 : static_cast<double>(weight_)) * size_;
  report.chunks.assign(
      1, {0, shape.numel, fault::Source::reduced, ContributorSet::firstN(size_), weight});
  report.elapsed = Ticket::Clock::now() - ticket.issued;
  {
    std::lock_guard guard(shared_.mutex);
    shared_.reports.add(report);
  }
  lock.unlock();  // it may submit again
  if (ticket.done) ticket.done(completion);
  room = std::move(report.chunks);
}

}  // namespace papilio::engine
