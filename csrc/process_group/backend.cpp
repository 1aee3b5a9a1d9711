#include "process_group/backend.hpp"

#include "process_group/abort_hooks_run.hpp"
#include "process_group/agreed_requests.hpp"
#include "process_group/convert.hpp"
#include "process_group/device_registry.hpp"
#include "process_group/interpreter.hpp"
#include "process_group/readiness.hpp"
#include "process_group/rendezvous.hpp"

#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

#include <algorithm>
#include <set>

namespace papilio::pg {

namespace {

// Longer timeouts mean "never"; the sum with a point in time must not overflow.
constexpr std::chrono::milliseconds kLongestTimeout = std::chrono::hours(24 * 365);
constexpr std::chrono::milliseconds kShortestTimeout{1};

std::chrono::milliseconds sane(std::chrono::milliseconds timeout) {
  return std::clamp(timeout, kShortestTimeout, kLongestTimeout);
}

// Groups that live, for the interpreter's exit: nothing in Python keeps the backends' objects.
std::mutex living_mutex;
std::set<BackendPapilio*> living;

// Where the store is; empty when that is no host, but a file say.
std::string hostOf(c10d::Store& store) {
  const c10d::Store* inner = &store;
  c10::intrusive_ptr<c10d::Store> owned;
  if (auto* prefixed = dynamic_cast<c10d::PrefixStore*>(&store)) {
    owned = prefixed->getUnderlyingNonPrefixStore();
    inner = owned.get();
  }
  const auto* tcp = dynamic_cast<const c10d::TCPStore*>(inner);
  return tcp != nullptr ? tcp->getHost() : "";
}

// What all ranks have to agree on.
std::string hierarchyFor(const Settings& settings) {
  std::string out = settings.hierarchy;
  if (!settings.host_backend.empty()) out += "' and host_backend='" + settings.host_backend;
  if (settings.gpu_direct != "off") out += "' and gpu_direct='" + settings.gpu_direct;
  if (settings.group.mode == fault::Mode::bounded) out += "' and mode='bounded";
  if (settings.group.mode == fault::Mode::strict) out += "' and mode='strict";
  return out;
}

}  // namespace

ModeOverride& modeOverride() {
  thread_local ModeOverride value = ModeOverride::none;
  return value;
}

BackendPapilio::BackendPapilio(std::shared_ptr<Process> process, int rank, int size,
                               std::string name, Settings settings, Millis timeout,
                               Listeners listeners)
    : Backend(rank, size),
      name_(std::move(name)),
      settings_(std::move(settings)),
      secret_(process->secret()),
      listeners_(std::move(listeners)),
      timeout_(sane(timeout)),
      identity_(Process::nextGroupNumber()),
      process_(std::move(process)),
      no_group_("it has no members yet; call reconfigure() first") {
  std::lock_guard lock(living_mutex);
  living.insert(this);
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::atStore(c10d::Store& store, int rank, int size,
                                                           std::string name, Settings settings,
                                                           Millis timeout, Listeners listeners,
                                                           bool deferred, bool rejoin) try {
  auto process = Process::acquire(settings.transport, [&] {
    return ProcessSettings{settings.interface, settings.listen,    settings.announce,
                           hostOf(store),      JobSecret(store),   settings.log_level,
                           settings.transport, settings.gpu_direct};
  });
  auto backend =
      c10::make_intrusive<BackendPapilio>(std::move(process), rank, size, std::move(name),
                                          std::move(settings), timeout, std::move(listeners));
  if (deferred) return backend;
  auto met =
      meet(store, backend->secret_, rank, size, backend->process_->engine().localRecord(),
           hierarchyFor(backend->settings_), backend->identity_, backend->timeout_.load(), rejoin);
  if (met.view == ViewNumber{0}) {
    backend->beAlone(std::move(met));
    return backend;
  }
  if (backend->process_->haveTalked(met.records)) {
    backend->enter(std::move(met));
    return backend;
  }
  auto group = backend->open(met, rank, backend->timeout_.load());
  Readiness(store, backend->secret_, met, group, Rank{static_cast<std::uint32_t>(rank)},
            backend->timeout_.load())
      .await("[rank " + std::to_string(rank) + "/" + std::to_string(size) + " " + backend->name_ +
             "]");
  backend->process_->onBegan(met.records);
  backend->join(std::move(group), std::move(met), rank);
  return backend;
} catch (const c10::DistNetworkError& error) {
  C10_THROW_ERROR(DistBackendError,
                  c10::str("papilio: rank ", rank, " lost the store while the group was starting (",
                           error.what_without_backtrace(),
                           "); look at the log of the process that hosts it, usually rank 0"));
}

BackendPapilio::~BackendPapilio() {
  const auto unlocked = releaseInterpreter();
  {
    std::lock_guard lock(living_mutex);
    living.erase(this);
  }
  shutdown();
}

c10::intrusive_ptr<c10d::Backend::Options> BackendPapilio::getBackendOptions() {
  return c10::make_intrusive<OptionsPapilio>(settings_, timeout_.load());
}

void BackendPapilio::setTimeout(Millis timeout) { timeout_ = sane(timeout); }

namespace {

// What abort() waits for its hooks before it ends the collectives, and after that. torch's flight
// recorder dumps its trace in such a hook, which takes several seconds.
constexpr std::chrono::seconds kHookPatience{1};
constexpr std::chrono::seconds kHookLimit{60};

}  // namespace

void BackendPapilio::abort() {
  const auto unlocked = releaseInterpreter();
  if (!origin_.here()) return;
  std::map<std::int64_t, std::shared_ptr<compat::AbortHook>> hooks;
  {
    std::lock_guard lock(hooks_mutex_);
    hooks = abort_hooks_;
  }
  AbortHooksRun run(std::move(hooks));
  run.wait(kHookPatience);
  ledger_->setError(c10d::ErrorType::COMM_ERROR);
  {
    std::lock_guard lock(state_mutex_);
    for (const auto& group : {group_, forming_}) {
      if (group) group->abort("abort() was called");
    }
  }
  if (!run.wait(kHookLimit)) {
    TORCH_WARN("papilio: an abort hook still runs after ", kHookLimit.count(),
               " s; abort() returns without it");
  }
}

void BackendPapilio::registerAbortHook(int64_t id, compat::AbortHook hook) {
  auto owned = std::make_shared<compat::AbortHook>(std::move(hook));
  std::lock_guard lock(hooks_mutex_);
  abort_hooks_[id].swap(owned);
}

void BackendPapilio::unregisterAbortHook(int64_t id) {
  std::shared_ptr<compat::AbortHook> owned;  // dropped without the lock
  std::lock_guard lock(hooks_mutex_);
  if (const auto found = abort_hooks_.find(id); found != abort_hooks_.end()) {
    owned.swap(found->second);
    abort_hooks_.erase(found);
  }
}

void BackendPapilio::registerOnCompletionHook(WorkLedger::Hook&& hook) {
  const auto owned = std::make_shared<WorkLedger::Hook>(std::move(hook));
  ledger_->setHook(owned);
  // What torch's hasHooks() looks at.
  onCompletionHook_ = [owned](std::shared_ptr<c10d::WorkInfo> info) { (*owned)(std::move(info)); };
}

void BackendPapilio::registerCompletionHook(int64_t id, compat::CompletionHook hook) {
  ledger_->addObserver(id, [hook = std::move(hook)](std::uint64_t key, float duration) {
    hook({.completionKey = key, .duration_ms = duration});
  });
}

void BackendPapilio::waitForPendingWorks() {
  const auto unlocked = releaseInterpreter();
  if (!origin_.here()) return;
  TORCH_CHECK_WITH(DistBackendError, ledger_->waitAll(), "papilio: the works of group ", name_,
                   " did not complete within their timeouts; the progress thread of this process "
                   "does not answer");
}

void BackendPapilio::shutdownAll() {
  std::lock_guard lock(living_mutex);
  for (BackendPapilio* backend : living) backend->shutdown();
}

std::vector<BackendPapilio::Glance> BackendPapilio::openGroups() {
  std::vector<Glance> out;
  std::lock_guard lock(living_mutex);
  for (BackendPapilio* backend : living) {
    if (!backend->origin_.here()) continue;
    std::lock_guard state(backend->state_mutex_);
    if (!backend->process_) continue;
    out.push_back({backend->name_, backend->rank_, backend->size_, backend->group_,
                   backend->process_->engine().stats(), backend->settings_.group.mode});
  }
  return out;
}

std::size_t BackendPapilio::openGroupCount() {
  std::lock_guard lock(living_mutex);
  return static_cast<std::size_t>(std::count_if(living.begin(), living.end(), [](auto* backend) {
    std::lock_guard state(backend->state_mutex_);
    return backend->origin_.here() && backend->process_ != nullptr;
  }));
}

// The threads and connections belong to the parent: here they can be neither used nor ended.
void BackendPapilio::forgetParent() {
  new std::shared_ptr<engine::Group>(std::move(group_));
  new std::shared_ptr<Process>(std::move(process_));
  new std::shared_ptr<DeviceQueue>(std::move(device_queue_));
}

void BackendPapilio::shutdown() {
  const auto unlocked = releaseInterpreter();
  if (!origin_.here()) return forgetParent();
  c10::intrusive_ptr<c10d::Store> store;  // ends without the lock, as do the next two
  std::shared_ptr<Process> process;
  std::shared_ptr<DeviceQueue> queue;
  std::shared_ptr<engine::Group> group;
  {
    std::lock_guard lock(state_mutex_);
    group = group_;
  }
  // Without the lock, so that abort() can end it: the others may need a while for the last data.
  if (group) group->leave();
  {
    std::lock_guard lock(state_mutex_);
    store = std::move(store_);
    queue = std::exchange(device_queue_, nullptr);
    process = std::move(process_);
  }
  if (queue) queue->stop();
  // `process`: the last group of the process also ends the engine.
}

void BackendPapilio::requireOwnProcess(const char* what) const {
  TORCH_CHECK_WITH(DistBackendError, origin_.here(), "papilio: ", what,
                   " in a process that was forked from the one that created the group; create a "
                   "group of its own here");
}

std::shared_ptr<engine::Group> BackendPapilio::group() {
  requireOwnProcess("a question to the group");
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, group_ != nullptr, "papilio: group ", name_, ": ", no_group_);
  return group_;
}

engine::StatsMap BackendPapilio::engineStats() {
  requireOwnProcess("a question to the group");
  std::lock_guard lock(state_mutex_);
  return process_ ? process_->engine().stats() : engine::StatsMap{};
}

BackendPapilio::Millis BackendPapilio::effective(Millis timeout) const {
  const bool unset = timeout == c10d::kUnsetTimeout || timeout == kNoTimeout;
  return unset ? timeout_.load() : sane(timeout);
}

std::shared_ptr<DeviceQueue> BackendPapilio::deviceQueue(c10::DeviceType type) {
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, process_ != nullptr, "papilio: group ", name_,
                   " was shut down");
  if (!device_queue_) {
    if (deviceMemory(type) == nullptr) {
      TORCH_WARN_ONCE(
          "papilio was built without kernels for ", type,
          ": tensors there are averaged on the CPU; for gpu_direct install the wheel with CUDA");
    }
    device_queue_ = std::make_shared<DeviceQueue>(type);
  }
  return device_queue_;
}

void BackendPapilio::settleDevice() {
  std::shared_ptr<DeviceQueue> queue;
  {
    std::lock_guard lock(state_mutex_);
    queue = device_queue_;
  }
  const auto limit = timeout_.load() + WorkLedger::kMargin;
  TORCH_CHECK_WITH(DistBackendError, !queue || queue->drain(limit), "papilio: group ", name_,
                   ": the device has not done the collectives issued before, ", limit.count(),
                   " ms after all of them should have ended");
}

namespace {

// As profilers show the built-in backends' calls.
std::string titleOf(const char* op, c10d::OpType type) {
  const bool from_anybody = type == c10d::OpType::RECVANYSOURCE;
  return std::string("papilio:") + (from_anybody ? "recvAnySource" : op);
}

}  // namespace

namespace {

// Of a rank that can take over the others' state: that they went on without it is no error, but
// `behind`.
template <class Request>
engine::DoneFn orAlone(const Request& request, engine::DoneFn done,
                       std::shared_ptr<std::atomic<bool>> behind) {
  return [done = std::move(done), request, behind](engine::Completion completion) {
    const auto& error = completion.error;
    const bool evicted = error.kind == fault::ErrorKind::evicted;
    if (evicted && error.reason != Reason::schema) *behind = true;
    if (*behind && error) {
      if constexpr (std::is_same_v<Request, engine::AllreduceRequest>) answerAlone(request);
      completion.error = {};
    }
    done(completion);
  };
}

}  // namespace

template <class Make, class Fits>
BackendPapilio::WorkPtr BackendPapilio::submitAny(Issue issue, bool message, Make make, Fits fits) {
  requireOwnProcess(issue.op);
  CallbackThreads::mayBlock();  // a callback that issues a collective is likely to wait for it
  std::shared_ptr<CallbackThreads> callbacks;
  std::shared_ptr<engine::Group> group;
  std::shared_ptr<DeviceQueue> queue;
  ErrorContext context{name_, {}, 1, issue.op};
  {
    std::lock_guard lock(state_mutex_);
    TORCH_CHECK_WITH(DistBackendError, process_ != nullptr, "papilio: ", issue.op,
                     " on a group that was shut down");
    TORCH_CHECK_WITH(DistBackendError, group_ != nullptr, "papilio: ", issue.op, " on group ",
                     name_, ": ", no_group_);
    TORCH_CHECK_WITH(DistBackendError, fits(static_cast<std::uint32_t>(size_)),
                     "papilio: ", issue.op,
                     " while another thread reconfigures the group; issue it again");
    callbacks = process_->sharedCallbacks();
    // What was tried has its place in the order of that group.
    group = issue.tried != nullptr ? issue.tried->group : group_;
    queue = issue.tried != nullptr ? nullptr : device_queue_;
    context.rank = Rank{static_cast<std::uint32_t>(rank_)};
    context.size = static_cast<std::uint32_t>(size_);
    context.mode = settings_.group.mode;
  }
  std::shared_ptr<DeviceOp> on_device;
  if (const auto device = issue.staged.device()) {
    if (const auto unseen = ledger_->takeUnseen()) {
      std::rethrow_exception(makeException(unseen->context, unseen->seq, unseen->error));
    }
    if (!queue) queue = deviceQueue(device->type());
    on_device = queue->begin(std::move(issue.staged), issue.inputs, issue.sum);
    issue.staged = {};
  }
  issue.staged.copyIn();
  const bool internal = modeOverride() == ModeOverride::internal;
  auto watched = issue.substitutes ? std::optional(context) : std::nullopt;
  const bool recorded = at::hasCallbacks() && !inOneCall();
  const std::string title = recorded ? titleOf(issue.op, issue.type) : "";
  auto work = c10::make_intrusive<WorkPapilio>(
      std::move(context), issue.type, recorded ? title.c_str() : nullptr,
      message ? 0 : takeNumber(), std::move(issue.outputs), std::move(issue.inputs), ledger_,
      effective(issue.call.timeout), timing_.load(), on_device, std::move(issue.staged));
  const bool queued = on_device || (queue && !queue->idle());
  const bool may_return = !message && trains_alone_ && !issue.exact;
  const bool parts = !message && issue.type != c10d::OpType::BARRIER && ofParts();
  if (parts) noteOwnPart();
  const bool expendable = !one_ends_all_ && !hasOwnPart();
  auto start = [work, group = std::move(group), parts, expendable, internal,
                watched = std::move(watched), substitutions = substitutions_,
                returns = may_return ? left_behind_ : nullptr, callbacks, on_device,
                make = std::move(make), message, op = issue.op, first_results = first_results_,
                attempt = issue.tried != nullptr ? &issue.tried->sum : nullptr,
                awaited = issue.call.awaited && !queued] {
    auto done = work->completer(callbacks);
    if (parts) done = requiringAll(std::move(done));
    if (!message && !internal && first_results->wanted()) {
      done = first_results->around(op, work->result(), std::move(done));
    }
    auto request = make(on_device.get());
    request.awaited = awaited;
    if constexpr (requires { request.expendable; }) request.expendable = expendable;
    if constexpr (requires { request.attempt; }) request.attempt = attempt;
    if (returns) done = orAlone(request, std::move(done), returns);
    if (watched) done = substitutions->around(*watched, std::move(done));
    work->onIssuing(awaited);
    const Seq seq = group->submit(std::move(request), work->timeout(), std::move(done));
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
  addToBlock(work);
  return work;
}

BackendPapilio::WorkPtr BackendPapilio::submit(Issue issue, MakeStrict make) {
  const bool by_itself = alone() || leftBehind();
  if (by_itself) issue.staged.keepOutputs();
  const auto made_for = ring();
  return submitAny(
      std::move(issue), false,
      [=](const DeviceOp*) { return by_itself ? answeredAlone(make(made_for)) : make(made_for); },
      [=](std::uint32_t size) { return made_for.size == size; });
}

BackendPapilio::WorkPtr BackendPapilio::submit(Issue issue, const RoundShape& shape,
                                               MakeAgreed agreed, MakeStrict make) {
  const bool internal = modeOverride() == ModeOverride::internal;
  const bool parts = !internal && parts_seen_.note(shape, static_cast<std::uint32_t>(size_));
  issue.exact = scattered_.note(internal ? OpKind::barrier : shape.kind);
  if (parts || issue.exact || !agrees(shape)) return submit(std::move(issue), std::move(make));
  const auto made_for = ring();
  issue.substitutes = !internal && Substitutions::concerns(shape, Rank{made_for.rank});
  return submitAny(
      std::move(issue), false, [=](const DeviceOp*) { return agreed(made_for); },
      [=](std::uint32_t size) { return made_for.size == size; });
}

BackendPapilio::WorkPtr BackendPapilio::submit(Issue issue, engine::AllreduceRequest request) {
  const bool known = alone() && first_results_->knows(issue.op, issue.outputs);
  TORCH_CHECK_WITH(DistBackendError, !alone() || trains_alone_ || known, "papilio: rank ", rank_,
                   " was restarted while the others went on, and ", issue.op,
                   " would average its own gradients only; call papilio.attach(model, optimizer) "
                   "before training, so that it can come back, or start the whole job again");
  const auto withShare = [request](DeviceOp* on_device) {
    auto out = request;
    if (on_device != nullptr) out.share = on_device->share();
    return out;
  };
  return submitAny(std::move(issue), false, withShare, [](std::uint32_t) { return true; });
}

BackendPapilio::WorkPtr BackendPapilio::submit(Issue issue, engine::MessageRequest request) {
  return submitAny(
      std::move(issue), true, [=](const DeviceOp*) { return request; },
      [&](std::uint32_t size) { return !request.peer || request.peer->value < size; });
}

}  // namespace papilio::pg
