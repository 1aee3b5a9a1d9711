#include "process_group/backend.hpp"

#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

#include <algorithm>
#include <ranges>
#include <set>

#include "process_group/interpreter.hpp"
#include "process_group/membership/handles.hpp"
#include "slices/background.hpp"

namespace papilio::pg {

namespace {

// What abort() waits for its hooks before it ends the collectives, and after that. torch's flight
// recorder dumps its trace in such a hook, which takes several seconds.
constexpr std::chrono::seconds kHookPatience{1};
constexpr std::chrono::seconds kHookLimit{60};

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

constexpr int kShrinkAborts = 1;  // torch.distributed's SHRINK_ABORT

std::string joinedRanks(const std::vector<int>& ranks) {
  std::string out;
  for (const int rank : ranks) out += (out.empty() ? "" : ",") + std::to_string(rank);
  return out;
}

void requireMembers(const std::vector<int>& ranks, int size, const char* what) {
  const std::set<int> distinct(ranks.begin(), ranks.end());
  TORCH_CHECK_VALUE(!ranks.empty() && distinct.size() == ranks.size() && *distinct.begin() >= 0 &&
                        *distinct.rbegin() < size,
                    "papilio: ", what, " of ranks [", joinedRanks(ranks),
                    "]: they must be different ranks of this group of ", size);
}

}  // namespace

BackendPapilio::BackendPapilio(std::shared_ptr<Process> process, int rank, int size, GroupSpec spec,
                               Millis timeout)
    : Backend(rank, size),
      members_(std::move(process), std::move(spec), ring(), timeout, [this](Ring now) {
        setRankAndSize(static_cast<int>(now.rank), static_cast<int>(now.size));
        policy_.shardingSeen().forget();
      }) {
  TORCH_CHECK_VALUE(settings().encryption != "on" || members_.process()->encryption() == "on",
                    "papilio: encryption='on' must be set for the first group of rank ", rank,
                    ", because all its groups share their connections; set PAPILIO_ENCRYPTION=on");
  std::lock_guard lock(living_mutex);
  living.insert(this);
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::atStore(c10d::Store& store, int rank, int size,
                                                           const GroupSpec& spec, Millis timeout,
                                                           const JobSecret& secret, bool deferred,
                                                           bool rejoin) try {
  const Settings& settings = spec.settings;
  auto process = Process::acquire(settings.transport, [&] {
    return ProcessSettings{
        settings.interface, settings.listen,    settings.announce,  hostOf(store), secret,
        settings.log_level, settings.transport, settings.encryption};
  });
  auto backend = c10::make_intrusive<BackendPapilio>(std::move(process), rank, size, spec, timeout);
  deferred ? backend->policy_.keepErrors() : backend->members_.startAt(store, rejoin);
  return backend;
} catch (const c10::DistNetworkError& error) {
  C10_THROW_ERROR(DistBackendError,
                  c10::str("papilio: rank ", rank, " lost the store while the group was starting (",
                           error.what_without_backtrace(),
                           "); look at the log of the process that hosts it, usually rank 0"));
}

BackendPapilio::~BackendPapilio() {
  const InterpreterRelease unlocked;
  {
    std::lock_guard lock(living_mutex);
    living.erase(this);
  }
  shutdown(settings().group.patience);
}

void BackendPapilio::setTimeout(Millis timeout) {
  members_.setTimeout(timeout);
  if (const auto forwarder = forwarding_.current()) forwarder->setTimeout(timeout);
}

c10::intrusive_ptr<c10d::Backend::Options> BackendPapilio::getBackendOptions() {
  return c10::make_intrusive<OptionsPapilio>(settings(), members_.timeout());
}

void BackendPapilio::abort() {
  const InterpreterRelease unlocked;
  if (members_.forked()) return;
  AbortHooks& hooks = submitter_.ledger()->abortHooks();
  hooks.start();
  hooks.wait(kHookPatience);
  submitter_.ledger()->setError(c10d::ErrorType::COMM_ERROR);
  if (const auto forwarder = forwarding_.current()) forwarder->abort();
  members_.abort();
  hooks_abandoned_ = !hooks.wait(kHookLimit);
  if (hooks_abandoned_) {
    TORCH_WARN("papilio: an abort hook still runs after ", kHookLimit.count(),
               " s; abort() returns without it");
  }
}

void BackendPapilio::registerOnCompletionHook(WorkLedger::Hook&& hook) {
  const auto owned = std::make_shared<WorkLedger::Hook>(std::move(hook));
  submitter_.ledger()->setHook(owned);
  // What torch's hasHooks() looks at.
  onCompletionHook_ = [owned](std::shared_ptr<c10d::WorkInfo> info) { (*owned)(std::move(info)); };
}

void BackendPapilio::registerCompletionHook(int64_t id, compat::CompletionHook hook) {
  submitter_.ledger()->addObserver(id, [hook = std::move(hook)](std::uint64_t key, float duration) {
    hook({.completionKey = key, .duration_ms = duration});
  });
}

void BackendPapilio::waitForPendingWorks() {
  const InterpreterRelease unlocked;
  if (members_.forked()) return;
  TORCH_CHECK_WITH(DistBackendError, submitter_.ledger()->waitAll(), "papilio: the works of group ",
                   name(),
                   " did not complete within their timeouts; the progress thread of this process "
                   "does not answer");
}

void BackendPapilio::shutdown() { shutdown(members_.timeout()); }

void BackendPapilio::shutdown(Duration limit) {
  const InterpreterRelease unlocked;
  // It needs the group to notice a lost rank.
  if (const auto forwarder = forwarding_.current()) forwarder->shutdown(limit);
  // The store may live in this process, so it ends last. The engine ends with the last group.
  const auto store = members_.forked() ? nullptr : members_.store();
  const auto process = members_.shutdown();
  submitter_.shutdown();
  // After a timeout, the flight recorder may still be writing its dump.
  if (members_.forked() || hooks_abandoned_) return;
  hooks_abandoned_ = !submitter_.ledger()->abortHooks().wait(kHookLimit);
}

void BackendPapilio::shutdownAll() {
  std::lock_guard lock(living_mutex);
  for (BackendPapilio* backend : living) backend->shutdown(backend->settings().group.patience);
  slices::finishBackground(10s);
}

// DiLoCo's rounds run beside the script, which has not issued them.
void BackendPapilio::awaitGpuCalls() {
  std::vector<std::pair<ErrorContext, std::shared_ptr<OpenCalls>>> groups;
  {
    std::lock_guard lock(living_mutex);
    for (BackendPapilio* backend : living) {
      if (backend->members_.forked() || backend->policy_.isReserved()) continue;
      groups.emplace_back(backend->submitter_.contextFor("", backend->ring()),
                          backend->submitter_.openCalls());
    }
  }
  CallbackThreads::mayBlock();
  for (const auto& [context, calls] : groups) {
    TORCH_CHECK_WITH(DistBackendError, calls->awaitAll(),
                     "papilio: an asynchronous collective of rank ", context.rank.value,
                     " in group ", context.group,
                     " has failed, so its result is missing; wait() on its Work raises the cause");
  }
}

std::vector<GroupMembership::Snapshot> BackendPapilio::openGroups() {
  std::vector<GroupMembership::Snapshot> out;
  std::lock_guard lock(living_mutex);
  for (BackendPapilio* backend : living) {
    if (auto snapshot = backend->members_.snapshot()) out.push_back(std::move(*snapshot));
  }
  return out;
}

std::size_t BackendPapilio::openGroupCount() {
  std::lock_guard lock(living_mutex);
  return static_cast<std::size_t>(std::ranges::count_if(living, [](auto* backend) {
    return !backend->members_.forked() && !backend->members_.isShutDown();
  }));
}

engine::StatsMap BackendPapilio::engineStats() {
  members_.requireOwnProcess("querying the group");
  const auto snapshot = members_.snapshot();
  return snapshot ? snapshot->engine : engine::StatsMap{};
}

Boundary BackendPapilio::boundary() {
  submitter_.settleDevice();
  return group()->boundary();
}

void BackendPapilio::measureLinks() {
  submitter_.settleDevice();
  members_.plan(Measure::always);
}

void BackendPapilio::withdraw() {
  members_.requireOwnProcess("to leave the group");
  submitter_.settleDevice();
  members_.withdraw();
}

GroupSpec BackendPapilio::specFor(const std::string& name, const Options* opts) const {
  const auto* ours = dynamic_cast<const OptionsPapilio*>(opts);
  return {name, ours != nullptr ? ours->settings : settings(), members_.spec().listeners,
          members_.spec().replaces_nccl};
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::subgroup(const std::string& name,
                                                            const Rendezvous& met, int rank) {
  GroupSpec spec = specFor(name, nullptr);
  spec.settings.group.min_peers = 1;  // the parent group enforces it
  spec.replaces_nccl = false;
  auto backend = c10::make_intrusive<BackendPapilio>(
      members_.process(), rank, static_cast<int>(met.records.size()), spec, members_.timeout());
  backend->members_.install(met);
  if (spec.listeners.on_group) spec.listeners.on_group(backend);
  return backend;
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::derive(const std::string& name,
                                                          const std::vector<int>& ranks,
                                                          const c10::intrusive_ptr<Options>& opts) {
  const GroupSpec spec = specFor(name, opts.get());
  TORCH_CHECK_VALUE(spec.settings.transport == settings().transport, "papilio: transport='",
                    spec.settings.transport, "': this process runs with '", settings().transport,
                    "', which all its groups share");
  const Rendezvous met = members_.derive(name + "|" + joinedRanks(ranks), ranks);
  const auto rank = static_cast<int>(std::ranges::find(ranks, rank_) - ranks.begin());
  auto backend =
      c10::make_intrusive<BackendPapilio>(members_.process(), rank, static_cast<int>(ranks.size()),
                                          spec, opts ? opts->timeout : members_.timeout());
  backend->members_.enter(met);
  if (policy_.keepsErrors()) backend->policy_.keepErrors();
  if (spec.listeners.on_group) spec.listeners.on_group(backend);
  return backend;
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::withOwnOrder() {
  if (policy_.keepsErrors() || members_.standing() != Standing::member ||
      members_.active("new_group")->internet)
    return nullptr;
  const auto ranks = std::views::iota(0, size_) | std::ranges::to<std::vector>();
  auto backend = derive(name() + ":cpu", ranks, nullptr);
  backend->setGroupUid(getGroupUid());
  backend->setGroupDesc(getGroupDesc());
  backend->submitter_.shareFirstResults(submitter_);
  return backend;
}

c10::intrusive_ptr<c10d::Backend> BackendPapilio::split(
    const c10::intrusive_ptr<c10d::Store>& /*store*/, const std::vector<int>& ranks,
    const c10::intrusive_ptr<Options>& opts) {
  const InterpreterRelease unlocked;
  members_.requireOwnProcess("split_group");
  requireMembers(ranks, size_, "split_group");
  if (!std::ranges::contains(ranks, rank_)) return nullptr;
  const bool named = opts && !opts->group_name.empty();
  return derive(named ? opts->group_name : name() + ":split", ranks, opts);
}

c10::intrusive_ptr<c10d::Backend> BackendPapilio::shrink(const std::vector<int64_t>& excluded,
                                                         int flags,
                                                         const c10::intrusive_ptr<Options>& opts) {
  const InterpreterRelease unlocked;
  members_.requireOwnProcess("shrink_group");
  std::vector<int> ranks;
  for (int rank = 0; rank < size_; ++rank) {
    if (!std::ranges::contains(excluded, rank)) ranks.push_back(rank);
  }
  TORCH_CHECK_VALUE(ranks.size() + excluded.size() == static_cast<std::size_t>(size_),
                    "papilio: shrink_group excludes ranks that this group of ", size_,
                    " does not have, or one of them twice");
  TORCH_CHECK_VALUE(std::ranges::contains(ranks, rank_),
                    "papilio: shrink_group is for the ranks that stay, and rank ", rank_,
                    " is excluded");
  if ((flags & kShrinkAborts) != 0) abort();
  policy_.keepErrors();
  return derive(name() + ":shrink", ranks, opts);
}

c10::intrusive_ptr<c10d::Backend> BackendPapilio::merge(
    const c10::intrusive_ptr<c10d::Store>& store, const c10::intrusive_ptr<Options>& opts,
    const int& rank, const int& size) {
  const InterpreterRelease unlocked;
  members_.requireOwnProcess("merge_remote_group");
  const bool named = opts && !opts->group_name.empty();
  const GroupSpec spec = specFor(named ? opts->group_name : name() + ":merge", opts.get());
  auto backend = atStore(*store, rank, size, spec, opts ? opts->timeout : members_.timeout(),
                         members_.secret(), false, false);
  if (spec.listeners.on_group) spec.listeners.on_group(backend);
  return backend;
}

#ifdef C10D_BACKEND_HAS_RECONFIGURE

c10d::ReconfigureHandle BackendPapilio::get_reconfigure_handle() const {
  members_.requireOwnProcess("get_reconfigure_handle");
  return handleOf(members_.number(), members_.process()->engine().localRecord());
}

WorkPtr BackendPapilio::reconfigure(const c10d::ReconfigureOptions& opts) {
  const InterpreterRelease unlocked;
  members_.requireOwnProcess("reconfigure");
  const auto [met, rank] = membersOf(opts, get_reconfigure_handle());
  const auto timeout = members_.effective(opts.timeout.value_or(c10d::kUnsetTimeout));
  submitter_.settleDevice();
  policy_.keepErrors();
  const auto error = members_.reconfigure(opts.uuid, met, rank, timeout);
  if (!error) {
    submitter_.coalescing().resetNumbers();
    submitter_.ledger()->setError(c10d::ErrorType::SUCCESS);
  }
  return submitter_.ended("reconfigure", timeout, error);
}

#endif

}  // namespace papilio::pg
