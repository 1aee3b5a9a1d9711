#include "process_group/collectives/submitter.hpp"

#include "process_group/collectives/agreed_requests.hpp"
#include "process_group/device/device_registry.hpp"
#include "process_group/device/host_backend.hpp"
#include "process_group/work/work.hpp"

namespace papilio::pg {

namespace {

// As profilers show the built-in backends' calls.
std::string titleOf(const char* op, c10d::OpType type) {
  const bool from_anybody = type == c10d::OpType::RECVANYSOURCE;
  return std::string("papilio:") + (from_anybody ? "recvAnySource" : op);
}

// An eviction is no error on a rank that can receive the others' state. It changes `standing`.
template <class Request>
engine::DoneFn orAlone(const Request& request, engine::DoneFn done,
                       std::shared_ptr<std::atomic<Standing>> standing) {
  return [done = std::move(done), request, standing](engine::Completion completion) {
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

// Returns true if the all-reduce has ended with the last vote.
bool runPrelude(const Prelude& prelude, Ballots& ballots, DeviceOp& op,
                engine::AllreduceRequest& request) {
  try {
    return prelude(ballots, op, request) || ballots.mismatched();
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
  std::shared_ptr<DeviceOp> on_device;
  if (const auto device = issue.staged.device()) {
    if (const auto unseen = ledger_->takeUnseen()) {
      std::rethrow_exception(makeException(unseen->context, unseen->seq, unseen->error));
    }
    if (!queue) queue = openDeviceQueue(message, device->type());
    if (active->host_backend) {
      std::lock_guard lock(queue_mutex_);
      host_backend_ = active->host_backend;
    }
    on_device = queue->begin(std::move(issue.staged), issue.inputs, std::move(issue.prepare));
    issue.staged = {};
  }
  issue.staged.copyIn();
  const bool internal = modeOverride() == ModeOverride::internal;
  auto watched = issue.substitutes ? std::optional(context) : std::nullopt;
  const bool recorded = at::hasCallbacks() && !coalescing_.inOneCall();
  const std::string title = recorded ? titleOf(issue.op, issue.type) : "";
  auto work = c10::make_intrusive<WorkPapilio>(
      std::move(context), issue.type, recorded ? title.c_str() : nullptr,
      message ? 0 : coalescing_.takeNumber(), std::move(issue.outputs), std::move(issue.inputs),
      ledger_, members_.effective(issue.call.timeout), timing_.load(), on_device,
      std::move(issue.staged));
  const bool queued = on_device || (queue && !queue->idle());
  const bool may_return = !message && policy_.trainsAlone() && !issue.exact;
  const bool parts = !message && issue.type != c10d::OpType::BARRIER && policy_.ofParts();
  if (parts) noteOwnPart();
  const bool expendable = policy_.expendable();
  auto start = [work, group = active->group, parts, expendable, internal,
                watched = std::move(watched), substitutions = substitutions_,
                returns = may_return ? members_.sharedStanding() : nullptr, callbacks, on_device,
                make = std::move(make), message, op = issue.op, first_results = first_results_,
                attempt = issue.tried != nullptr ? &issue.tried->sum : nullptr,
                prelude = std::move(issue.prelude), ring = active->ring,
                awaited = issue.call.awaited && !queued] {
    auto done = work->completer(callbacks);
    if (parts) done = requiringAll(std::move(done));
    if (!message && !internal && first_results->wanted()) {
      done = first_results->around(op, work->result(), std::move(done));
    }
    auto request = make();
    request.awaited = awaited;
    if constexpr (requires { request.expendable; }) request.expendable = expendable;
    if constexpr (requires { request.attempt; }) request.attempt = attempt;
    if (returns) done = orAlone(request, std::move(done), returns);
    if (watched) done = substitutions->around(*watched, std::move(done));
    Duration timeout = work->timeout();
    if constexpr (std::is_same_v<decltype(request), engine::AllreduceRequest>) {
      if (prelude) {
        Ballots ballots(*group, {Rank{ring.rank}, ring.size, request.shape, timeout, expendable,
                                 [&](Seq vote) { work->onIssued(group, vote, false); }});
        if (runPrelude(prelude, ballots, *on_device, request)) return done(ballots.last());
        timeout = ballots.remaining();
      }
    }
    work->onIssuing(awaited);
    const Seq seq = group->submit(std::move(request), timeout, std::move(done));
    work->onIssued(group, seq, awaited);
  };
  if (queued) {
    queue->add(on_device, [start = std::move(start), work, callbacks] {
      try {
        start();
      } catch (const std::exception& error) {  // there is no caller to throw to
        engine::Completion completion;
        completion.error.kind = fault::ErrorKind::aborted;
        completion.error.text = std::string("it could not be submitted: ") + error.what();
        work->completer(callbacks)(completion);
      }
    });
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
  return submitAny(
      std::move(issue), false,
      [=] { return by_itself ? answeredAlone(make(made_for)) : make(made_for); },
      [=](std::uint32_t size) { return made_for.size == size; });
}

WorkPtr Submitter::submit(Issue issue, const RoundShape& shape, MakeAgreed agreed,
                          MakeStrict make) {
  const bool internal = modeOverride() == ModeOverride::internal;
  const auto made_for = members_.active(issue.op)->ring;
  const bool parts = !internal && policy_.partsSeen().note(shape, made_for.size);
  issue.exact = policy_.scattered().note(internal ? OpKind::barrier : shape.kind);
  if (parts || issue.exact || !policy_.agrees(shape))
    return submit(std::move(issue), std::move(make));
  issue.substitutes = !internal && Substitutions::concerns(shape, Rank{made_for.rank});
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

std::shared_ptr<DeviceQueue> Submitter::deviceQueue(bool messages) const {
  std::lock_guard lock(queue_mutex_);
  return device_queues_[messages];
}

bool Submitter::deviceIdle() const {
  const auto queue = deviceQueue(false);
  return !queue || queue->idle();
}

std::shared_ptr<DeviceQueue> Submitter::openDeviceQueue(bool messages, c10::DeviceType type) {
  std::lock_guard lock(queue_mutex_);
  TORCH_CHECK_WITH(DistBackendError, !members_.isShutDown(), "papilio: group ",
                   members_.spec().name, " was shut down");
  auto& queue = device_queues_[messages];
  if (!queue) {
    if (deviceMemory(type) == nullptr) {
      TORCH_WARN_ONCE(
          "papilio was built without kernels for ", type,
          ": tensors there are averaged on the CPU; for gpu_direct build papilio with nvcc");
    }
    queue = std::make_shared<DeviceQueue>(type);
  }
  return queue;
}

void Submitter::settleDevice() {
  const auto limit = members_.timeout() + WorkLedger::kMargin;
  for (const auto& queue : {deviceQueue(false), deviceQueue(true)}) {
    TORCH_CHECK_WITH(DistBackendError, !queue || queue->drain(limit), "papilio: group ",
                     members_.spec().name, ": the device has not finished earlier collectives, ",
                     limit.count(), " ms after all of them should have ended");
  }
}

void Submitter::shutdown() {
  if (members_.forked()) {
    new auto(std::move(device_queues_));  // their threads are the parent's
    return;
  }
  std::unique_lock lock(queue_mutex_);
  const auto queues = std::exchange(device_queues_, {});
  const auto host_backend = std::exchange(host_backend_, {}).lock();
  lock.unlock();
  for (const auto& queue : queues) {
    if (queue) queue->stop();
  }
  if (host_backend) host_backend->shutdown();
}

}  // namespace papilio::pg
