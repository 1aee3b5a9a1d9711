// Membership that changes between training steps: each view is an engine group of its own.
#include <algorithm>
#include <chrono>
#include <future>
#include <thread>

#include "core/hash.hpp"
#include "fault/membership/rules.hpp"
#include "process_group/agreed_requests.hpp"
#include "process_group/backend.hpp"

namespace papilio::pg {

namespace {

using Clock = std::chrono::steady_clock;

GroupId hashed(std::uint64_t hash) {
  return GroupId{static_cast<std::uint32_t>(hash ^ (hash >> 32))};
}

// Have most of those come that go on from the present view? Who is lost does not count.
bool mostHaveCome(engine::Group& group, engine::Group* present, const Meeting& next) {
  using enum fault::PeerState;
  auto all = ContributorSet::firstN(static_cast<std::uint32_t>(next.records.size())) - next.absent -
             next.fresh;
  for (const auto& peer : present != nullptr ? present->peers() : std::vector<engine::PeerInfo>{}) {
    if (peer.state == dead || peer.state == suspect || peer.state == left) all.erase(peer.rank);
  }
  ContributorSet came = all;
  for (const auto& peer : group.peers()) {
    if (peer.state == joining) came.erase(peer.rank);
  }
  return fault::membership::viewCanStart(all, came);
}

// Ends when all have come or the chair has put them out. Who has not come looks stopped to it, so a
// rank that is early must not ask before most are there. `present`: null for a joiner.
void awaitView(engine::Group& group, engine::Group* present, const Meeting& next,
               Duration timeout) {
  const auto begin = Clock::now();
  while (!group.waitReady(kLookForDeaths).empty() && !mostHaveCome(group, present, next)) {
    if (group.aborted() || Clock::now() - begin >= timeout) break;
    std::this_thread::sleep_for(1ms);  // beside one that is unreachable, waitReady() does not wait
  }
  const auto met = std::make_shared<std::promise<void>>();
  const auto over = met->get_future();
  group.submit(agreedBarrier(), timeout, [met](const engine::Completion&) { met->set_value(); });
  over.wait();  // if it has failed, the next collective says why
}

}  // namespace

Meeting BackendPapilio::membership() const {
  std::lock_guard lock(state_mutex_);
  return met_;
}

bool BackendPapilio::isShutDown() const {
  std::lock_guard lock(state_mutex_);
  return process_ == nullptr;
}

c10::intrusive_ptr<c10d::Store> BackendPapilio::store() const {
  std::lock_guard lock(state_mutex_);
  return store_;
}

void BackendPapilio::keepStore(c10::intrusive_ptr<c10d::Store> store) {
  std::lock_guard lock(state_mutex_);
  store_ = std::move(store);
}

std::string BackendPapilio::record() const {
  std::lock_guard lock(state_mutex_);
  TORCH_CHECK_WITH(DistBackendError, process_ != nullptr, "papilio: group ", name_,
                   " was shut down");
  return process_->engine().localRecord();
}

void BackendPapilio::want(const Joiner& joiner) { group()->want(joiner); }

std::pair<std::size_t, std::size_t> BackendPapilio::meetMembers(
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

Boundary BackendPapilio::boundary() {
  settleDevice();
  return group()->boundary();
}

Meeting BackendPapilio::following(const NextView& next) const {
  std::lock_guard lock(state_mutex_);
  Meeting out = met_;
  out.view = ViewNumber{met_.view.value + 1};
  out.boundaries = next.step;
  out.absent = ContributorSet::firstN(static_cast<std::uint32_t>(size_)) - next.members;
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

void BackendPapilio::install(Meeting next) {
  requireOwnProcess("a change of members");
  std::lock_guard one_at_a_time(reconfigure_mutex_);
  auto group = open(next, rank_, timeout_.load());
  {
    std::lock_guard lock(state_mutex_);
    forming_ = group;
  }
  awaitView(*group, alone() ? nullptr : this->group().get(), next, timeout_.load());
  {
    std::lock_guard lock(state_mutex_);
    forming_ = nullptr;
  }
  TORCH_CHECK_WITH(DistBackendError, !group->aborted(), "papilio: group ", name_,
                   " was aborted while its members changed");
  std::shared_ptr<engine::Group> before;
  {
    std::lock_guard lock(state_mutex_);
    before = std::move(group_);
  }
  join(std::move(group), std::move(next), rank_);
  ++generation_;
  // Whoever is in the new view has finished its rounds of the old one.
  if (before) before->retire();
}

c10::intrusive_ptr<BackendPapilio> BackendPapilio::subgroup(const std::string& name, Meeting met,
                                                            int rank) {
  std::shared_ptr<Process> process;
  {
    std::lock_guard lock(state_mutex_);
    process = process_;
  }
  TORCH_CHECK_WITH(DistBackendError, process != nullptr, "papilio: group ", name_,
                   " was shut down");
  const auto size = static_cast<int>(met.records.size());
  Settings settings = settings_;
  settings.group.min_peers = 1;  // the parent group enforces it
  auto backend = c10::make_intrusive<BackendPapilio>(process, rank, size, name, settings,
                                                     timeout_.load(), listeners_);
  backend->alone_ = true;
  backend->install(std::move(met));
  if (listeners_.on_group) listeners_.on_group(backend);
  return backend;
}

void BackendPapilio::beAlone(Meeting met) {
  met.view = ViewNumber{0};
  met.fresh = met.returned = {};
  met.absent = ContributorSet::firstN(static_cast<std::uint32_t>(size_));
  met.absent.erase(Rank{static_cast<std::uint32_t>(rank_)});
  // Nobody else ever has this identity.
  Meeting own = met;
  own.id = hashed(hashCombine(hashBytes(record()), generation_.load() + identity_));
  own.records.assign(own.records.size(), "");
  join(open(own, rank_, timeout_.load()), std::move(met), rank_);
}

void BackendPapilio::withdraw() {
  requireOwnProcess("to leave the group");
  settleDevice();
  std::lock_guard one_at_a_time(reconfigure_mutex_);
  std::shared_ptr<engine::Group> before;
  Meeting met;
  {
    std::lock_guard lock(state_mutex_);
    before = std::move(group_);
    group_ = nullptr;
    no_group_ = "it leaves the group to come back as a new member";
    met = met_;
  }
  if (before) before->leave();
  ++generation_;
  beAlone(std::move(met));
}

}  // namespace papilio::pg
