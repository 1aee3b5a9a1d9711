#include "engine/engine_core.hpp"

#include <pthread.h>

#include <algorithm>
#include <random>
#include <stdexcept>

#include "engine/device_work.hpp"

namespace papilio::engine {

namespace {
std::uint64_t randomBits() {
  std::random_device device;
  return (std::uint64_t{device()} << 32) | device();
}
}  // namespace

std::shared_ptr<Engine> Engine::start(EngineConfig config) {
  auto engine = std::make_shared<EngineCore>(std::move(config));
  engine->launch();
  return engine;
}

EngineCore::EngineCore(EngineConfig config)
    : config_(std::move(config)),
      self_(randomBits()),
      incarnation_(static_cast<std::uint32_t>(randomBits() | 1)) {}

EngineCore::~EngineCore() { shutdown(); }

void EngineCore::launch() {
  std::promise<void> started;
  auto ready = started.get_future();
  thread_ = std::thread([this, &started] { main(started); });
  try {
    ready.get();
  } catch (...) {
    thread_.join();
    throw;
  }
}

void EngineCore::openLanes() {
  transport_ = config_.lanes.transport(*this, self_);
  pool_.useArena(transport_->arena());
  PeerHello hello;
  hello.process = self_;
  hello.incarnation = incarnation_;
  hello.versions = config_.versions;
  hello.data_address = transport_->localAddress();
  hello.reaches_devices = transport_->reachesDevices();
  control_ = config_.lanes.control(*this, std::move(hello), drive_lock_);
  record_ = control_->localRecord();
  control_->watch(transport_->eventFd());
}

void EngineCore::main(std::promise<void>& started) {
  pthread_setname_np(pthread_self(), "papilio-engine");
  const std::lock_guard mine(drive_lock_);
  try {
    openLanes();
  } catch (...) {
    control_.reset();
    transport_.reset();
    started.set_exception(std::current_exception());
    return;
  }
  {
    std::lock_guard lock(command_mutex_);
    accepting_ = true;
  }
  started.set_value();
  runGuarded([this] { attend(); });
  teardown();
}

void EngineCore::attend() {
  while (!stopping_) {
    if (failure_) std::rethrow_exception(failure_);
    const bool busy = step() || sendAhead();
    // What it waits for may have been said by a control connection or a timer.
    if (driver_ == Driver::asleep) nudge_.send();
    if (!busy || drive_lock_.wanted() || driver_ == Driver::awake) {
      sleep();
    } else if (++steps_unheard_ >= kHearEvery) {
      hear(Duration::zero());  // a system call: not in each of the few steps of a small collective
    }
  }
}

template <class Action>
void EngineCore::runGuarded(Action action) noexcept {
  try {
    action();
  } catch (const std::exception& error) {
    log(LogLevel::error, std::string("papilio: the progress thread failed: ") + error.what() +
                             "; all groups of this process end with an error");
  } catch (...) {
    log(LogLevel::error, "papilio: the progress thread failed; all groups of this process end");
  }
}

// False: there was nothing to do.
bool EngineCore::step() {
  advanceClock();
  bool busy = runCommands();
  // What others wait for goes out before anything else is done.
  pumpDirty();
  for (int round = 0; round < 8; ++round) {
    if (transport_->progress() == 0) {
      ++emptied_;
      break;
    }
    busy = true;
    pumpDirty();
  }
  if (!devices_.empty()) busy = lookAtDevices() || busy;
  if (busy) refusals_ = idle_wakeups_ = 0;
  // Only events move deadlines: who looks again and again for one need not ask everybody. Deadlines
  // can wait until no event comes, but not for long.
  if (busy) due_ = {};
  if (clock_.now() >= due_ && (!busy || clock_.now() >= ticked_ + kTickEvery)) {
    ticked_ = clock_.now();
    tickDue();
    const auto late = pool_.bringHome(clock_.now() - kBorrowLimit);
    if (late != 0) count("payloads_held_too_long", late);
    due_ = std::min(nextDeadline(), next_ping_);
  }
  pumpDirty();
  return busy || !dirty_.empty();
}

// Waits for the control connections, and performs what has come.
void EngineCore::hear(Duration limit) {
  steps_unheard_ = 0;
  control_->wait(limit);
  due_ = {};
}

// A gap is told at once, before any deadline is looked at.
void EngineCore::advanceClock(ActiveTime::RealTime due) {
  clock_.advance(due);
  if (clock_.gap() == Duration::zero()) return;
  count("pauses");
  for (auto& [id, entry] : groups_) {
    entry.runtime->collectives().tell<&fault::Machine::onPaused>(clock_.gap());
  }
}

bool EngineCore::post(Command command, bool urgent) {
  if (!origin_.here()) return false;
  std::lock_guard lock(command_mutex_);
  if (!accepting_) return false;
  commands_.push_back(std::move(command));
  has_commands_.store(true);
  // Under the lock: teardown() takes it before it destroys the control plane.
  if (urgent && awake_.load() == 0) control_->wake();
  return true;
}

void EngineCore::wakeProgress() {
  std::lock_guard lock(command_mutex_);
  if (accepting_) control_->wake();
}

bool EngineCore::runCommands() {
  if (running_.empty() && !noCommands()) {
    std::lock_guard lock(command_mutex_);
    has_commands_.store(false, std::memory_order_relaxed);
    running_.swap(commands_);
  }
  if (running_.empty()) return false;
  while (ran_ < running_.size()) {  // one that throws leaves the rest for teardown()
    Command command = std::move(running_[ran_++]);
    command();
  }
  running_.clear();
  ran_ = 0;
  return true;
}

void EngineCore::sleep() {
  Time until = std::min({nextDeadline(), next_ping_, clock_.now() + kPingEvery});
  if (driver_ == Driver::none) until = std::min(until, looksAgain());
  const Duration planned = until - clock_.now();
  if (planned <= Duration::zero()) return drive_lock_.giveWay();
  --awake_;
  if (noCommands()) doze(planned);
  ++awake_;
}

void EngineCore::doze(Duration planned) {
  if (trace_) trace_->flush();
  const Time before = clock_.now();
  // Whoever drives, or is about to, looks after the data lanes.
  const bool armed = drive_lock_.wanted() ||
                     (driver_ == Driver::none ? armProgress() : transport_->armWaiter()) ||
                     driver_ == Driver::awake;
  // Usually something just arrived. A lane that refuses again and again (it is closing endpoints)
  // must not cost a whole core.
  if (!armed && ++refusals_ < kRefusalLimit) return;
  const bool naps = !armed || criesWolf();
  if (!naps) refusals_ = 0;
  if (naps) planned = std::min(planned, kNap);
  progress_until_ = before + planned;
  progress_due_ = clock_.dueIn(planned);
  if (naps) {
    control_->nap(planned);
    due_ = {};
  } else {
    hear(planned);
  }
  advanceClock(driver_ == Driver::asleep ? std::min(progress_due_, driver_due_) : progress_due_);
  countWakeUp(before);
}

// The descriptor says ready, the lane has nothing: seen with UCX after a peer's death.
bool EngineCore::criesWolf() {
  if (idle_wakeups_ < kSpinLimit) return false;
  count("spins");
  idle_wakeups_ = kSpinLimit - 10;
  return true;
}

void EngineCore::countWakeUp(Time asleep_since) {
  if (clock_.now() - asleep_since >= kNap) {
    if (idle_wakeups_ < kSpinLimit - 10) idle_wakeups_ = 0;
  } else {
    ++idle_wakeups_;
  }
}

// What others send for a collective that the local rank has not begun can wait for it: whoever
// drives then reads it without a change of threads.
bool EngineCore::armProgress() { return quiet() ? transport_->armIdle() : transport_->arm(); }

// What the lanes show only to those who look matters while something is waited for.
Time EngineCore::looksAgain() const {
  const Duration longest = transport_->longestSleep();
  return longest == Duration::max() || quiet() ? kNever : clock_.now() + longest;
}

bool EngineCore::lookAtDevices() {
  bool any = false;
  for (DeviceWork* device : devices_) any = device->look() || any;
  if (any) moved_ = clock_.now();
  return any;
}

bool EngineCore::devicesIdle() const {
  return std::all_of(devices_.begin(), devices_.end(),
                     [](const DeviceWork* device) { return device->idle(); });
}

// What a device has done is known by asking only: again and again at first, as most of it takes
// microseconds.
Time EngineCore::nextLook() const {
  if (devicesIdle()) return kNever;
  return clock_.now() - moved_ < kSpin ? clock_.now() : clock_.now() + kLook;
}

Time EngineCore::nextDeadline() const {
  Time next = timers_.empty() ? kNever : timers_.begin()->first;
  next = std::min(next, nextLook());
  for (const auto& [id, entry] : groups_) next = std::min(next, entry.runtime->nextDeadline());
  const Time oldest = pool_.oldestBorrowed();
  return oldest == kNever ? next : std::min(next, oldest + kBorrowLimit);
}

void EngineCore::after(Duration delay, std::function<void()> action) {
  timers_.emplace(clock_.now() + delay, std::move(action));
}

void EngineCore::tickDue() {
  const Time now = clock_.now();
  while (!timers_.empty() && timers_.begin()->first <= now) {
    auto action = std::move(timers_.begin()->second);
    timers_.erase(timers_.begin());
    action();
  }
  for (auto& [id, entry] : groups_) {
    if (entry.runtime->nextDeadline() <= now) entry.runtime->tick();
  }
  if (now >= next_ping_) pingPeers(now);
}

// Each of them every second; at once when something is waited for and nothing comes: it may lie in
// a connection that stands still, and the ping tells its sender (lane_log.hpp).
void EngineCore::pingPeers(Time now) {
  const bool misses = !quiet() && now - moved_ >= LaneLog::kStall;
  next_ping_ = (quiet() || misses ? now : moved_) + LaneLog::kStall;
  for (PeerLink& peer : peers_) {
    if (peer.state != PeerLink::State::up) continue;
    // One that leaves goes by what this rank says that it has got.
    if (!misses && peer.leaves.empty() && now < peer.pinged + kPingEvery) continue;
    peer.pinged = now;
    ping(peer.id);
    if (now - peer.last_seen > 2 * kPingEvery) checkWay(peer);
  }
}

void EngineCore::shutdown() {
  if (!origin_.here()) {
    // A child of fork() has no such thread, and must not touch descriptors that it shares with its
    // parent: what they belong to is left alone.
    static_cast<void>(new std::thread(std::move(thread_)));
    static_cast<void>(control_.release());
    static_cast<void>(transport_.release());
    return;
  }
  std::lock_guard lock(join_mutex_);
  if (!thread_.joinable()) return;
  post([this] { stopping_ = true; });
  thread_.join();
}

void EngineCore::teardown() {
  {
    std::lock_guard lock(command_mutex_);
    accepting_ = false;
  }
  do {
    runGuarded([this] { runCommands(); });
  } while (!running_.empty() || !noCommands());
  for (auto& [id, entry] : groups_) {
    runGuarded([&group = *entry.runtime] { group.abort("the engine was shut down"); });
    runGuarded([&group = *entry.runtime] { group.abandon("the engine was shut down"); });
    if (!entry.leaving) runGuarded([&] { sayLeave(id); });
    entry.shared->endHuddles();
    std::lock_guard lock(entry.shared->mutex);
    entry.shared->aborted = entry.shared->left = true;
    entry.shared->changed.notify_all();
  }
  for (DeviceWork* device : devices_) runGuarded([device] { device->finish(kDeviceLimit); });
  runGuarded([this] { control_->shutdown(300); });
  runGuarded([this] { transport_->shutdown(1000); });
  for (auto& slot : slots_) slot.message.payload = {};
  passing_ = {};  // of a message whose handling has thrown
  groups_.clear();
  if (trace_) trace_->close();
  peers_.clear();
  pool_.releaseIdle();
  control_.reset();
  transport_.reset();
  stopped_ = true;
  nudge_.send();
}

StatsMap EngineCore::stats() const {
  auto* self = const_cast<EngineCore*>(this);
  return self->ask<StatsMap>([self] { return self->collectStats(); }, {});
}

void EngineCore::count(const char* name, double by) {
  const auto same = [name](const auto& counter) { return counter.first == name; };
  auto found = std::find_if(counters_.begin(), counters_.end(), same);
  if (found == counters_.end()) found = counters_.insert(found, {name, 0.0});
  found->second += by;
}

StatsMap EngineCore::collectStats() const {
  StatsMap out;
  for (const auto& [name, value] : counters_) out[name] += value;
  transport_->addStats(out);
  for (const char* name :
       {"bytes.sent", "bytes.received", "bytes.shm.sent", "bytes.shm.received"}) {
    out[name] += static_cast<double>(huddled_bytes_);
  }
  const auto control = control_->counters();
  out["rejected.garbage"] = static_cast<double>(control.rejected_garbage);
  out["rejected.secret"] = static_cast<double>(control.rejected_secret);
  out["rejected.handshake_timeout"] = static_cast<double>(control.rejected_timeout);
  out["rejected.duplicate_connection"] = static_cast<double>(control.rejected_duplicate);
  out["control.frames_dropped"] = static_cast<double>(control.frames_dropped);
  out["staging.bytes_in_use"] = static_cast<double>(pool_.bytesInUse());
  out["staging.bytes_held"] = static_cast<double>(pool_.bytesResident());
  double in_flight = 0;
  for (const auto& peer : peers_) in_flight += static_cast<double>(peer.in_flight_bytes);
  out["queue.bytes_in_flight"] = in_flight;
  out["groups"] = static_cast<double>(groups_.size());
  return out;
}

void EngineCore::log(LogLevel level, const std::string& line) {
  if (config_.log) config_.log(level, line);
}

}  // namespace papilio::engine
