#include "process_group/membership/group_membership.hpp"

#include <c10/util/ScopeExit.h>

#include <algorithm>

#include "control/control_plane.hpp"
#include "core/hash.hpp"
#include "fault/membership/rules.hpp"
#include "process_group/device/gpu_support.hpp"
#include "process_group/membership/arrival.hpp"
#include "process_group/membership/readiness.hpp"

namespace papilio::pg {

namespace {

// Longer timeouts mean "never"; the sum with a point in time must not overflow.
constexpr std::chrono::milliseconds kLongestTimeout = std::chrono::hours(24 * 365);
constexpr std::chrono::milliseconds kShortestTimeout{1};

std::chrono::milliseconds sane(std::chrono::milliseconds timeout) {
  return std::clamp(timeout, kShortestTimeout, kLongestTimeout);
}

// What all ranks have to agree on.
std::string hierarchyFor(const Settings& settings) {
  std::string out = settings.hierarchy;
  if (settings.host_backend != "auto") {
    out += "' and host_backend='" + (settings.namesHostBackend() ? settings.host_backend : "off");
  }
  if (settings.gpu_direct != "auto") out += "' and gpu_direct='" + settings.gpu_direct;
  if (settings.group.mode == fault::Mode::bounded) out += "' and mode='bounded";
  if (settings.group.mode == fault::Mode::strict) out += "' and mode='strict";
  return out;
}

GroupId hashed(std::uint64_t hash) {
  return GroupId{static_cast<std::uint32_t>(hash ^ (hash >> 32))};
}

}  // namespace

GroupMembership::GroupMembership(std::shared_ptr<Process> process, GroupSpec spec, Ring ring,
                                 Millis timeout, std::function<void(Ring)> on_change)
    : spec_(std::move(spec)),
      secret_(process->secret()),
      on_change_(std::move(on_change)),
      timeout_(sane(timeout)),
      process_(std::move(process)),
      ring_(ring) {}

void GroupMembership::setTimeout(Millis timeout) { timeout_ = sane(timeout); }

Millis GroupMembership::effective(Millis timeout) const {
  const bool unset = timeout == c10d::kUnsetTimeout || timeout == kNoTimeout;
  return unset ? timeout_.load() : sane(timeout);
}

void GroupMembership::requireOwnProcess(const char* what) const {
  TORCH_CHECK_WITH(DistBackendError, origin_.here(), "papilio: ", what,
                   " in a process that was forked from the one that created the group; create a "
                   "group of its own here");
}

bool GroupMembership::replace(const Rendezvous& met, Rank rank, Millis timeout, Previous previous,
                              const Await& await) {
  const bool alone = met.view == ViewNumber{0};
  Rendezvous opened = met;
  if (alone) {  // No other group ever has this identity.
    const auto own = hashCombine(hashBytes(process()->engine().localRecord()), identity_);
    opened.id = hashed(hashCombine(own, ++times_alone_));
    opened.records.assign(met.records.size(), "");
  }
  const auto before = current();
  const auto next = std::make_shared<const ActiveGroup>(
      openGroup(*process(), spec_, opened, rank, timeout, before.get()));
  {
    std::lock_guard lock(state_mutex_);
    forming_ = next->group;
    if (previous == Previous::leave) active_ = nullptr;
    no_group_ = "it is being reconfigured";
  }
  const auto formed = c10::make_scope_exit([this] {
    std::lock_guard lock(state_mutex_);
    forming_ = nullptr;
    no_group_ = "its last reconfigure failed; call reconfigure() with a new uuid";
  });
  if (before && previous == Previous::leave) before->group->leave();
  if (!await(*next)) {
    next->group->leave();
    return false;
  }
  {
    std::lock_guard lock(state_mutex_);
    active_ = next;
    ring_ = next->ring;
    met_ = met;
    planned_.reset();
    *standing_ = alone ? Standing::alone : Standing::member;
    on_change_(ring_);
  }
  // Every member of the new view has finished its rounds of the previous one.
  if (before && previous == Previous::retire) before->group->retire();
  return true;
}

void GroupMembership::startAt(c10d::Store& store, bool rejoin) {
  const auto [rank, size] = ring();
  const auto met = meet(store, secret_, static_cast<int>(rank), static_cast<int>(size),
                        process()->engine().localRecord(), hierarchyFor(spec_.settings), identity_,
                        timeout_, rejoin);
  if (met.view == ViewNumber{0}) return beAlone(met);
  if (process()->haveTalked(met.records)) return enter(met);
  if (rank == 0 && !onOneHost(met) && secret_.weak() && control::linkUseOf(met.records).any) {
    TORCH_WARN(
        "papilio: the hosts use encrypted links, but their keys derive from a secret that is "
        "short or was agreed on at the open store; give all ranks a long random "
        "PAPILIO_SECRET. On a trusted network with public addresses, set PAPILIO_ENCRYPTION=off");
  }
  replace(met, Rank{rank}, timeout_, Previous::leave, [&](const ActiveGroup& next) {
    Readiness(store, secret_, met, next.group, Rank{next.ring.rank}, timeout_).await(label());
    return true;
  });
  process()->onBegan(met.records);
  plan(Measure::if_unknown);
}

void GroupMembership::enter(const Rendezvous& met) {
  if (met.view == ViewNumber{0}) return beAlone(met);
  std::map<Rank, std::string> missing;
  const auto began = std::chrono::steady_clock::now();
  replace(met, Rank{ring().rank}, timeout_, Previous::leave, [&](const ActiveGroup& next) {
    missing = next.group->waitReady(timeout());
    return missing.empty();
  });
  const auto waited = (std::chrono::steady_clock::now() - began) / std::chrono::seconds(1);
  TORCH_CHECK_WITH(DistBackendError, missing.empty(), "papilio", label(),
                   " could not connect within ", waited, " s: ", describeMissing(met, missing),
                   "; check that the address is reachable and that neither host is overloaded");
  plan(Measure::if_unknown);
}

void GroupMembership::plan(Measure measure) {
  const auto now = active("measuring links");
  auto agreed = agreeOnPlan(*process(), *now, rendezvous(), measure, timeout());
  std::lock_guard lock(state_mutex_);
  if (agreed) planned_ = std::move(agreed);
}

std::optional<Planned> GroupMembership::planned() const {
  std::lock_guard lock(state_mutex_);
  return planned_;
}

void GroupMembership::install(const Rendezvous& next) {
  requireOwnProcess("a change of members");
  std::lock_guard one_at_a_time(change_mutex_);
  const auto present = standing() == Standing::alone ? nullptr : current();
  const bool started =
      replace(next, Rank{ring().rank}, timeout_, Previous::retire, [&](const ActiveGroup& view) {
        awaitView(*view.group, present ? present->group.get() : nullptr, next, timeout());
        return !view.group->aborted();
      });
  TORCH_CHECK_WITH(DistBackendError, started, "papilio: group ", spec_.name,
                   " was aborted while its members changed");
  ++generation_;
  plan(Measure::never);  // a measurement would lengthen the step that also transfers the state
}

void GroupMembership::beAlone(Rendezvous met) {
  const auto [rank, size] = ring();
  met.view = ViewNumber{0};
  met.fresh = met.returned = {};
  met.absent = ContributorSet::firstN(size);
  met.absent.erase(Rank{rank});
  replace(met, Rank{rank}, timeout_, Previous::leave, [](const ActiveGroup&) { return true; });
}

void GroupMembership::withdraw() {
  std::lock_guard one_at_a_time(change_mutex_);
  beAlone(rendezvous());
  ++generation_;
}

fault::RoundError GroupMembership::reconfigure(std::int64_t uuid, const Rendezvous& met, Rank rank,
                                               Millis timeout) {
  std::lock_guard one_at_a_time(change_mutex_);
  TORCH_CHECK_WITH(DistBackendError, !used_uuids_.contains(uuid), "papilio: reconfigure uuid ",
                   uuid, " was already used by this group; take a new one for every attempt");
  const auto until = std::chrono::steady_clock::now() + timeout;
  fault::RoundError error;
  replace(met, rank, timeout, Previous::leave, [&](const ActiveGroup& next) {
    used_uuids_.insert(uuid);
    error = awaitAll(*next.group, met, next.ring, until, timeout);
    return !error;
  });
  if (!error) ++generation_;
  return error;
}

Rendezvous GroupMembership::following(const NextView& next) const {
  std::lock_guard lock(state_mutex_);
  Rendezvous out = met_;
  out.view = ViewNumber{met_.view.value + 1};
  out.boundaries = next.step;
  out.absent = ContributorSet::firstN(ring_.size) - next.members;
  out.fresh = {};
  for (const auto& joiner : next.joiners) {
    if (joiner.rank.value >= out.records.size()) continue;
    out.records[joiner.rank.value] = joiner.record;
    out.fresh.insert(joiner.rank);
  }
  out.returned = fault::membership::returnedAfter(met_.returned, next.members, out.fresh);
  auto identity = hashCombine(met_.id.value, out.view.value);
  for (const auto& record : out.records) identity = hashCombine(identity, hashBytes(record));
  for (const auto word : next.members.words()) identity = hashCombine(identity, word);
  out.id = hashed(hashCombine(identity, next.step));
  return out;
}

// The members know each other's addresses from this group, so they agree on the new group's
// identity by computing it: from this group's, the name, the ranks, and how often that was asked
// for before.
Rendezvous GroupMembership::derive(const std::string& key, const std::vector<int>& ranks) {
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, process_ != nullptr && active_ != nullptr, "papilio: group ",
                   spec_.name, " has no members to form a new group from");
  Rendezvous met;
  met.id = GroupId{static_cast<std::uint32_t>(
      hashCombine(hashCombine(met_.id.value, hashBytes(key)), ++derived_[key]))};
  for (const int member : ranks) met.records.push_back(met_.records[member]);
  return met;
}

void GroupMembership::abort() {
  std::lock_guard lock(state_mutex_);
  if (active_) active_->group->abort("abort() was called");
  if (forming_) forming_->abort("abort() was called");
}

std::shared_ptr<Process> GroupMembership::shutdown() {
  if (forked()) {
    // The threads and connections belong to the parent: here they can be neither used nor ended.
    new std::shared_ptr<const ActiveGroup>(std::move(active_));
    new std::shared_ptr<Process>(std::move(process_));
    return nullptr;
  }
  // Without the lock, so that abort() can end it: the others may need a while for the last data.
  if (const auto last = current()) last->group->leave();
  SharedStore store;  // is destroyed without the lock
  std::lock_guard lock(state_mutex_);
  store.swap(store_);
  return std::exchange(process_, nullptr);
}

std::shared_ptr<const ActiveGroup> GroupMembership::current() const {
  std::lock_guard lock(state_mutex_);
  return active_;
}

std::shared_ptr<const ActiveGroup> GroupMembership::active(const char* op) const {
  requireOwnProcess(op);
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, process_ != nullptr, "papilio: ", op,
                   " on a group that was shut down");
  TORCH_CHECK_WITH(DistBackendError, active_ != nullptr, "papilio: ", op, " on group ", spec_.name,
                   ": ", no_group_);
  return active_;
}

std::shared_ptr<engine::Group> GroupMembership::group() const {
  requireOwnProcess("querying the group");
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, active_ != nullptr, "papilio: group ", spec_.name, ": ",
                   no_group_);
  return active_->group;
}

std::shared_ptr<Process> GroupMembership::process() const {
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, process_ != nullptr, "papilio: group ", spec_.name,
                   " was shut down");
  return process_;
}

Ring GroupMembership::ring() const {
  std::lock_guard lock(state_mutex_);
  return ring_;
}

std::string GroupMembership::label() const {
  const auto [rank, size] = ring();
  return c10::str("[rank ", rank, "/", size, " ", spec_.name, "]");
}

Rendezvous GroupMembership::rendezvous() const {
  std::lock_guard lock(state_mutex_);
  return met_;
}

bool GroupMembership::isShutDown() const {
  std::lock_guard lock(state_mutex_);
  return process_ == nullptr;
}

std::pair<std::size_t, std::size_t> GroupMembership::meetMembers(
    const std::vector<std::string>& records) {
  std::shared_ptr<Process> process;
  {
    std::lock_guard lock(state_mutex_);
    process = process_;
  }
  if (!process) return {};
  for (const auto& record : records) process->engine().meet(record);
  return process->engine().reachable(records);
}

c10::intrusive_ptr<c10d::Store> GroupMembership::store() const {
  std::lock_guard lock(state_mutex_);
  return store_ ? *store_ : nullptr;
}

void GroupMembership::keepStore(SharedStore store) {
  std::lock_guard lock(state_mutex_);
  store_ = std::move(store);
}

std::optional<GroupMembership::Snapshot> GroupMembership::snapshot() const {
  if (forked()) return std::nullopt;
  std::lock_guard lock(state_mutex_);
  if (!process_) return std::nullopt;
  engine::StatsMap stats = process_->engine().stats();
  gpuCounters().addTo(stats);
  return Snapshot{spec_.name,
                  static_cast<int>(ring_.rank),
                  static_cast<int>(ring_.size),
                  active_ ? active_->group : nullptr,
                  std::move(stats),
                  spec_.settings.group.mode};
}

}  // namespace papilio::pg
