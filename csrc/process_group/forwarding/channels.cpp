#include "process_group/forwarding/channels.hpp"

#include <pthread.h>

#include <algorithm>
#include <ranges>

#include "engine/diagnostics/global_ranks.hpp"
#include "process_group/device/watchdog.hpp"

namespace papilio::pg {

namespace {

constexpr Duration kPollPeriod = 100ms;
constexpr Duration kLongestShutdown = 5s;
// A peer's part of a call can end before this rank's, which therefore gets some more time.
constexpr Duration kAfterDeath = 1s;
constexpr Duration kAfterDeparture = 10s;
std::atomic<int> in_use{0};

}  // namespace

int Forwarder::Channels::inUse() { return in_use; }

std::shared_ptr<Channel> Forwarder::Channels::find(Key key) const {
  const std::lock_guard lock(mutex_);
  const auto found = channels_.find(key);
  return found == channels_.end() ? nullptr : found->second;
}

std::shared_ptr<Channel> Forwarder::Channels::add(Key key, std::shared_ptr<Channel> channel) {
  const std::lock_guard lock(mutex_);
  TORCH_CHECK_WITH(DistBackendError, !is_closing_, "papilio: group ", name_, " was shut down");
  if (channels_.empty()) {
    ++in_use;
    std::thread([self = shared_from_this()] { self->keepTime(); }).detach();
    std::thread([self = shared_from_this()] { self->poll(); }).detach();
  }
  return channels_.emplace(key, std::move(channel)).first->second;
}

std::vector<std::shared_ptr<Channel>> Forwarder::Channels::all() const {
  const std::lock_guard lock(mutex_);
  return channels_ | std::views::values | std::ranges::to<std::vector>();
}

ContributorSet Forwarder::Channels::failed() const {
  const std::lock_guard lock(mutex_);
  return failed_;
}

bool Forwarder::Channels::pause(Duration length, const bool& until) {
  std::unique_lock lock(mutex_);
  return !changed_.wait_for(lock, length, [&] { return until; });
}

// It counts periods, so the time in which the whole process was stopped does not count.
void Forwarder::Channels::keepTime() {
  pthread_setname_np(pthread_self(), "papilio-peers");
  std::map<const Channel*, Duration> stranded;
  while (pause(kPollPeriod, is_closed_)) requirePeers(stranded);
}

void Forwarder::Channels::requirePeers(std::map<const Channel*, Duration>& stranded) {
  const auto group = group_.lock();
  if (!group || group->aborted()) return;
  ContributorSet failed;
  ContributorSet gone;
  for (const engine::PeerInfo& peer : group->peers()) {
    using enum fault::PeerState;
    if (peer.state == live || peer.state == blacklisted || peer.state == self) continue;
    gone.insert(peer.rank);
    if (peer.state != left) failed.insert(peer.rank);
  }
  {
    const std::lock_guard lock(mutex_);
    failed_ = failed;
  }
  for (const auto& channel : all()) {
    const ContributorSet missing = gone & channel->ranks();
    Duration& spent = stranded[channel.get()];
    spent = channel->isBusy() && !missing.empty() ? spent + kPollPeriod : Duration{};
    const bool has_died = !(missing & failed).empty();
    if (spent < (has_died ? kAfterDeath : kAfterDeparture)) continue;
    exitBecause(c10::str("a call of group ", name_, " on its GPU needs rank ",
                         fault::listed(missing),
                         has_died ? ", which has died or was evicted" : ", which has left",
                         engine::globalRanksNote(name_),
                         ". See that rank's log, and start the job again from its checkpoint, as "
                         "`papilio run --restarts K` does. To get PeerFailed instead, make such "
                         "calls inside papilio.strict()"));
  }
}

void Forwarder::Channels::poll() {
  pthread_setname_np(pthread_self(), "papilio-forward");
  const auto is_busy = [&] {
    const auto channels = all();
    try {
      for (const auto& channel : channels) channel->poll();
    } catch (const std::exception&) {
      return true;  // the watchdog reports the failure of a GPU
    }
    return std::ranges::any_of(channels, &Channel::isBusy);
  };
  while (pause(kPollPeriod, is_closing_)) is_busy();
  while (is_busy() && std::chrono::steady_clock::now() < closes_by_ && pause(1ms, is_closed_))
    continue;
  std::unique_lock lock(mutex_);
  const bool was_aborted = std::exchange(is_closed_, true);
  changed_.notify_all();
  lock.unlock();
  --in_use;
  for (const auto& channel : all()) {
    const auto nccl = channel->backend();
    if (!nccl || was_aborted) continue;
    try {
      if (channel->isBusy()) {
        new auto(channel);  // its destructor would abort NCCL
      } else {
        (failed() & channel->ranks()).empty() ? nccl->shutdown() : nccl->abort();
      }
    } catch (const std::exception& error) {
      TORCH_WARN("papilio: NCCL of group ", name_, " could not be shut down: ", error.what());
    }
  }
  lock.lock();
  auto released = std::exchange(channels_, {});
  lock.unlock();
  released.clear();
  lock.lock();
  has_ended_ = true;
  changed_.notify_all();
}

void Forwarder::Channels::close(Duration limit) {
  const std::lock_guard lock(mutex_);
  if (std::exchange(is_closing_, true)) return;
  closes_by_ = std::chrono::steady_clock::now() + limit;
  if (channels_.empty()) is_closed_ = has_ended_ = true;
  changed_.notify_all();
}

// NCCL's shutdown can wait for the other ranks of the host.
void Forwarder::Channels::awaitEnd(Duration limit) {
  pause(limit, is_closed_);
  pause(kLongestShutdown, has_ended_);
}

void Forwarder::Channels::onAborted() {
  close({});
  const std::lock_guard lock(mutex_);
  is_closed_ = true;
  changed_.notify_all();
}

}  // namespace papilio::pg
