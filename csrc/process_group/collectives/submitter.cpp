#include "process_group/collectives/submitter.hpp"

#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/device/gpu_averager.hpp"
#include "process_group/forwarding/forwarder.hpp"
#include "process_group/work/work.hpp"

namespace papilio::pg {

namespace {

// As profilers show the built-in backends' calls.
std::string titleOf(const char* op, c10d::OpType type) {
  const bool from_anybody = type == c10d::OpType::RECVANYSOURCE;
  return std::string("papilio:") + (from_anybody ? "recvAnySource" : op);
}

// Whether the result of this rank depends on the others' tensors.
bool needsOthers(const RoundShape& shape, std::uint32_t rank) {
  if (shape.kind == OpKind::alltoall) return true;  // its shape has no size
  if (shape.kind == OpKind::barrier || shape.numel == 0) return false;
  if (shape.kind == OpKind::gather || shape.kind == OpKind::reduce) return shape.root == rank;
  return shape.kind != OpKind::scatter || shape.root != rank;
}

// An eviction is no error on a rank that can receive the others' state. It changes `standing`.
template <class Request>
engine::DoneFn orAlone(const Request& request, engine::DoneFn done,
                       std::shared_ptr<std::atomic<Standing>> standing) {
  return [done = std::move(done), request, standing](engine::Completion completion) mutable {
    const auto& error = completion.error;
    if (error.kind == fault::ErrorKind::evicted && error.reason != Reason::schema) {
      auto member = Standing::member;
      standing->compare_exchange_strong(member, Standing::evicted);
    }
    if (error && *standing == Standing::evicted) {
      if constexpr (std::is_same_v<Request, engine::AllreduceRequest>) answerAlone(request);
      completion.error = {};
    }
    done(completion);
  };
}

std::optional<engine::Completion> averageOnGpus(const GpuTurn& turn) {
  Ballots& ballots = turn.ballots;
  try {
    auto ended = turn.call->averager->run(turn);
    return !ended && ballots.mismatched() ? ballots.last() : ended;
  } catch (const std::exception& error) {
    ballots.group().abort(error.what());  // this rank can no longer keep in step with its peers
    throw;
  }
}

}  // namespace

ErrorContext Submitter::contextFor(const char* op, Ring ring) const {
  const GroupSpec& spec = members_.spec();
  return {spec.name, Rank{ring.rank}, ring.size, op, spec.settings.group.mode};
}

template <class Make, class Fits>
WorkPtr Submitter::submitAny(Issue issue, bool message, Make make, Fits fits) {
  if (!message) policy_.requireUnreserved(issue.op);
  // An attempted fast path has reserved its place in the order of that group.
  const auto active = issue.tried != nullptr ? issue.tried->active : members_.active(issue.op);
  TORCH_CHECK_WITH(DistBackendError, fits(active->ring.size), "papilio: ", issue.op,
                   " while another thread reconfigures the group; issue it again");
  CallbackThreads::mayBlock();  // a callback that issues a collective is likely to wait for it
  const auto& callbacks = active->callbacks;
  auto queue = issue.tried != nullptr ? nullptr : deviceQueue(message);
  ErrorContext context = contextFor(issue.op, active->ring);
  if (!queue && (issue.staged.device() || issue.gpu_call)) queue = openDeviceQueue(message);
  std::shared_ptr<DeviceOp> on_device;
  if (const auto device = issue.staged.device()) {
    if (active->forwarder && !message) active->forwarder->precedeCurrentStream();
    on_device = std::make_shared<DeviceOp>(std::exchange(issue.staged, {}),
                                           members_.process()->watchdog(), watch(*device));
    if (!message) open_calls_->enter(*on_device);
  }
  issue.staged.copyIn();
  const bool internal = modeOverride() == ModeOverride::internal;
  const auto first_entry = !message && !internal && first_results_->wanted()
                               ? first_results_->claim(issue.op, issue.outputs)
                               : std::nullopt;
  if (issue.gpu_call) {
    issue.gpu_call->op = on_device;
    issue.gpu_call->recorded = first_entry.has_value();
  }
  auto watched = issue.absence.need != fault::Need::none ? std::optional(context) : std::nullopt;
  const bool recorded = at::hasCallbacks() && !coalescing_.inOneCall();
  const std::string title = recorded ? titleOf(issue.op, issue.type) : "";
  auto work = c10::make_intrusive<WorkPapilio>(
      std::move(context), issue.type, recorded ? title.c_str() : nullptr,
      message ? 0 : coalescing_.takeNumber(), std::move(issue.outputs), std::move(issue.inputs),
      ledger_, members_.effective(issue.call.timeout), timing_.load(), on_device,
      std::move(issue.staged));
  const bool queued = on_device || issue.gpu_call || (queue && !queue->idle());
  const bool may_return = !message && policy_.trainsAlone() && !issue.exact;
  const bool parts = !message && issue.type != c10d::OpType::BARRIER && policy_.isSharded();
  if (parts) noteOwnShard();
  const bool expendable = policy_.expendable();
  auto start = [work, group = active->group, parts, expendable, watched = std::move(watched),
                absences = absences_, absence = issue.absence,
                returns = may_return ? members_.sharedStanding() : nullptr, callbacks, on_device,
                make = std::move(make), first_entry, first_results = first_results_,
                attempt = issue.tried != nullptr ? &issue.tried->sum : nullptr,
                gpu_call = issue.gpu_call, queue = queue.get(), ring = active->ring, queued,
                awaited = issue.call.awaited && !queued] {
    if (on_device) {
      TORCH_CHECK(on_device->awaitInputs([&] { return group->aborted(); }),
                  "the group was aborted or destroyed");
      if (!gpu_call) on_device->copyIn();
    }
    auto request = make();
    request.awaited = awaited;
    if constexpr (requires { request.expendable; }) request.expendable = expendable;
    if constexpr (requires { request.attempt; }) request.attempt = attempt;
    Duration timeout = queued ? work->timeLeft() : work->timeout();
    std::optional<engine::Completion> ended;
    if constexpr (std::is_same_v<decltype(request), engine::AllreduceRequest>) {
      if (gpu_call) {
        Ballots ballots(*group, {Rank{ring.rank}, ring.size, request.shape, timeout, expendable,
                                 [&](Seq vote) { work->onIssued(group, vote, false); }});
        ended = averageOnGpus({gpu_call, request, ballots, group, *queue});
        if (on_device && !ended) on_device->copyIn();
        timeout = ballots.remaining();
      }
      if (request.original && !ended) request.data = on_device->staged().onHost().data_ptr();
    }
    auto done = work->completer(callbacks);
    if (parts) done = requiringAll(std::move(done));
    if (first_entry) done = first_results->around(*first_entry, work->hosts(), std::move(done));
    if (returns) done = orAlone(request, std::move(done), returns);
    if (watched && !parts) done = absences->around(absence, *watched, std::move(done));
    if (ended) return done(*ended);
    work->onIssuing(awaited);
    const Seq seq = group->submit(std::move(request), timeout, std::move(done));
    work->onIssued(group, seq, awaited);
  };
  if (queued) {
    const std::lock_guard in_order(issuing_);
    if (issue.gpu_call) issue.gpu_call->averager->issue(issue.gpu_call);
    queue->add(
        [start = std::move(start), work, callbacks] {
          try {
            start();
          } catch (const std::exception& error) {  // there is no caller to throw to
            const std::string why = error.what();
            engine::Completion completion;
            completion.error.kind = fault::ErrorKind::aborted;
            completion.error.text = "it could not be submitted: " + why.substr(0, why.find('\n'));
            work->completer(callbacks)(completion);
          }
        },
        std::move(issue.gpu_call));
  } else {
    start();
  }
  coalescing_.addToBlock(work);
  return work;
}

WorkPtr Submitter::submit(Issue issue, MakeStrict make) {
  const bool by_itself = members_.standing() != Standing::member;
  if (by_itself) issue.staged.keepOutputs();
  const auto made_for = members_.active(issue.op)->ring;
  const auto request = [=, is_strict = !policy_.goesOn()] {
    engine::StrictRequest out = make(made_for);
    out.needs_all |= is_strict && sums(out.shape.kind) && out.shape.kind != OpKind::barrier;
    return by_itself ? answeredAlone(std::move(out)) : out;
  };
  return submitAny(std::move(issue), false, request,
                   [=](std::uint32_t size) { return made_for.size == size; });
}

Absences::Watch Submitter::watchAbsences(const RoundShape& shape, const char* op) {
  const bool gets_result = shape.kind != OpKind::gather || shape.root == members_.ring().rank;
  if (members_.standing() != Standing::member || !gets_result) return {};
  return absences_->watch(shape, op, policy_.trainsAlone());
}

// What a restarted rank gets before its first step stays in its script, whereas the steps that it
// runs alone do not count.
void Submitter::requireRecalled(const Issue& issue, const RoundShape& shape) {
  if (members_.standing() != Standing::alone || !needsOthers(shape, members_.ring().rank)) return;
  const bool reduces = shape.kind == OpKind::allreduce || shape.kind == OpKind::reduce ||
                       shape.kind == OpKind::reduce_scatter;
  if (reduces && policy_.trainsAlone()) return;
  if (ExemptCalls::active() || modeOverride() >= ModeOverride::tolerant) return;
  if (programState().trains || first_results_->knows(issue.op, issue.outputs)) return;
  // The job's state will replace weights that the script broadcasts, but never an object's bytes.
  const bool may_be_weights = shape.kind == OpKind::broadcast && shape.dtype != DType::uint8;
  TORCH_CHECK_WITH(DistBackendError, may_be_weights, "papilio: rank ", members_.ring().rank,
                   " was restarted and cannot get the result that its ", issue.op,
                   " had at the job's start. The members keep the first ",
                   FirstResults::kMostBytes >> 10,
                   " KiB of such results, once they have created their job. Share a seed or a path "
                   "instead. If this rank's own "
                   "values will do, make the call inside papilio.tolerant()");
  first_results_->miss(issue.inputs.front().sizes().vec());
}

WorkPtr Submitter::submit(Issue issue, const RoundShape& shape, MakeAgreed agreed,
                          MakeStrict make) {
  const bool internal = modeOverride() == ModeOverride::internal;
  const auto made_for = members_.active(issue.op)->ring;
  const bool parts = !internal && policy_.shardingSeen().note(shape, made_for.size);
  issue.exact = policy_.scattered().note(internal ? OpKind::barrier : shape.kind);
  requireRecalled(issue, shape);
  if (parts || issue.exact || !policy_.agrees(shape))
    return submit(std::move(issue), std::move(make));
  issue.absence = watchAbsences(shape, issue.op);
  return submitAny(
      std::move(issue), false, [=] { return agreed(made_for); },
      [=](std::uint32_t size) { return made_for.size == size; });
}

WorkPtr Submitter::submit(Issue issue, engine::AllreduceRequest request) {
  const bool alone = members_.standing() == Standing::alone;
  const bool known = alone && first_results_->knows(issue.op, issue.outputs);
  TORCH_CHECK_WITH(DistBackendError, !alone || policy_.trainsAlone() || known, "papilio: rank ",
                   members_.ring().rank, " was restarted while the others went on, and ", issue.op,
                   " would average its own gradients only; call papilio.attach(model, optimizer) "
                   "before training, so that it can come back, or start the whole job again");
  return submitAny(
      std::move(issue), false, [=] { return request; }, [](std::uint32_t) { return true; });
}

WorkPtr Submitter::submit(Issue issue, engine::MessageRequest request) {
  return submitAny(
      std::move(issue), true, [=] { return request; },
      [&](std::uint32_t size) { return !request.peer || request.peer->value < size; });
}

WorkPtr Submitter::ended(const char* op, Millis timeout, const fault::RoundError& error) {
  auto callbacks = members_.process()->sharedCallbacks();
  const std::string title = std::string("papilio:") + op;
  auto work = c10::make_intrusive<WorkPapilio>(
      contextFor(op, members_.ring()), c10d::OpType::UNKNOWN, title.c_str(), 0, Tensors{},
      Tensors{}, ledger_, timeout, timing_.load(), nullptr);
  engine::Completion completion;
  completion.error = error;
  work->completer(std::move(callbacks))(completion);
  return work;
}

// The slices launch NCCL from a thread, so they must have ended too.
void Submitter::beforeForwarding(const char* op, const RoundShape& shape, const Tensors& outputs,
                                 const Tensors& inputs) {
  policy_.scattered().note(shape.kind);
  if (first_results_->wanted()) first_results_->claim(op, {});
  if (const auto queue = deviceQueue(false)) {
    CallbackThreads::mayBlock();
    settle(*queue);
    open_calls_->awaitPredecessors(outputs, inputs);
  }
}

std::shared_ptr<DeviceQueue> Submitter::deviceQueue(bool messages) const {
  std::lock_guard lock(queue_mutex_);
  return device_queues_[messages];
}

bool Submitter::deviceIdle() const {
  const auto queue = deviceQueue(false);
  return !queue || queue->idle();
}

std::shared_ptr<DeviceQueue> Submitter::openDeviceQueue(bool messages) {
  std::lock_guard lock(queue_mutex_);
  TORCH_CHECK_WITH(DistBackendError, !members_.isShutDown(), "papilio: group ",
                   members_.spec().name, " was shut down");
  auto& queue = device_queues_[messages];
  if (!queue) queue = std::make_shared<DeviceQueue>();
  return queue;
}

// A rank whose GPU hangs must be gone before its peers' calls time out.
Duration Submitter::watch(c10::Device device) const {
  const Duration limit =
      std::min<Duration>(members_.spec().settings.gpu_timeout, members_.timeout() * 3 / 4);
  members_.process()->watchdog()->watch(device, limit);
  return limit;
}

void Submitter::settle(DeviceQueue& queue) const {
  const auto limit = members_.timeout() + WorkLedger::kMargin;
  TORCH_CHECK_WITH(DistBackendError, queue.drain(limit), "papilio: group ", members_.spec().name,
                   ": the device has not finished earlier collectives, ", limit.count(),
                   " ms after all of them should have ended");
}

void Submitter::settleDevice() {
  for (const auto& queue : {deviceQueue(false), deviceQueue(true)}) {
    if (queue) settle(*queue);
  }
}

void Submitter::shutdown() {
  if (members_.forked()) {
    new auto(std::move(device_queues_));  // their threads are the parent's
    return;
  }
  std::unique_lock lock(queue_mutex_);
  const auto queues = std::exchange(device_queues_, {});
  lock.unlock();
  for (const auto& queue : queues) {
    if (queue) queue->stop();
  }
  const auto active = members_.current();
  if (active && active->averager) active->averager->shutdown();
}

}  // namespace papilio::pg
