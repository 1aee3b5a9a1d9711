#include "engine/engine_core.hpp"

#include <pthread.h>

#include <algorithm>
#include <random>
#include <stdexcept>

#include "engine/group_handle.hpp"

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
      context_(Incarnation{static_cast<std::uint32_t>(randomBits() | 1)}) {}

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

void EngineCore::openTransports() {
  context_.transport = config_.transports.transport(receiver_, self_);
  context_.pool.useArena(context_.transport->arena());
  PeerHello hello;
  hello.process = self_;
  hello.incarnation = context_.incarnation;
  hello.versions = config_.versions;
  hello.data_address = context_.transport->localAddress();
  context_.control = config_.transports.control(receiver_, std::move(hello), drive_lock_);
  context_.record = context_.control->localRecord();
  context_.control->watch(context_.transport->eventFd());
}

void EngineCore::main(std::promise<void>& started) {
  pthread_setname_np(pthread_self(), "papilio-engine");
  const std::lock_guard mine(drive_lock_);
  try {
    openTransports();
  } catch (...) {
    context_.control.reset();
    context_.transport.reset();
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
    const bool busy = step() || sends_.sendAhead();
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
  // Messages that other ranks wait for are sent before any other work.
  sends_.pumpDirty();
  if (context_.links != nullptr) busy = context_.links->deliver() || busy;
  for (int round = 0; round < 8; ++round) {
    if (context_.transport->progress() == 0) {
      ++context_.emptied;
      break;
    }
    busy = true;
    sends_.pumpDirty();
  }
  for (auto& [id, entry] : groups_) busy = entry.runtime->attempts().advance() || busy;
  if (busy) refusals_ = idle_wakeups_ = 0;
  // Only events move deadlines: who looks again and again for one need not ask everybody. Deadlines
  // can wait until no event comes, but not for long.
  if (busy) due_ = {};
  if (context_.clock.now() >= due_ && (!busy || context_.clock.now() >= ticked_ + kTickEvery)) {
    ticked_ = context_.clock.now();
    tickDue();
    const auto late = context_.pool.bringHome(context_.clock.now() - kBorrowLimit);
    if (late != 0) context_.count("payloads_held_too_long", late);
    due_ = std::min(nextDeadline(), receiver_.nextPing());
  }
  sends_.pumpDirty();
  return busy || sends_.hasWork();
}

// Waits for the control connections, and performs what has come.
void EngineCore::hear(Duration limit) {
  steps_unheard_ = 0;
  context_.control->wait(limit);
  due_ = {};
}

// A gap is told at once, before any deadline is looked at.
void EngineCore::advanceClock(ActiveTime::RealTime due) {
  context_.clock.advance(due);
  if (context_.clock.gap() == Duration::zero()) return;
  context_.count("pauses");
  for (auto& [id, entry] : groups_) {
    entry.runtime->collectives().tell<&fault::Machine::onPaused>(context_.clock.gap());
  }
}

void EngineCore::onPosted(bool urgent) {
  has_commands_.store(true);
  // Under the lock: teardown() takes it before it destroys the control plane.
  if (urgent && awake_.load() == 0) context_.control->wake();
}

void EngineCore::wakeProgress() {
  std::lock_guard lock(command_mutex_);
  if (accepting_) context_.control->wake();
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
  Time until =
      std::min({nextDeadline(), receiver_.nextPing(), context_.clock.now() + Receiver::kPingEvery});
  if (driver_ == Driver::none) until = std::min(until, looksAgain());
  const Duration planned = until - context_.clock.now();
  if (planned <= Duration::zero()) return drive_lock_.giveWay();
  --awake_;
  if (noCommands()) doze(planned);
  ++awake_;
}

void EngineCore::doze(Duration planned) {
  if (trace_) trace_->flush();
  const Time before = context_.clock.now();
  // The thread that drives, or is about to, watches the transport.
  const bool armed = drive_lock_.wanted() ||
                     (driver_ == Driver::none ? armProgress() : context_.transport->armWaiter()) ||
                     driver_ == Driver::awake;
  // Usually something just arrived. A transport that refuses again and again (it is closing
  // endpoints) must not cost a whole core.
  if (!armed && ++refusals_ < kRefusalLimit) return;
  const bool naps = !armed || criesWolf();
  if (!naps) refusals_ = 0;
  if (naps) planned = std::min(planned, kNap);
  progress_until_ = before + planned;
  progress_due_ = context_.clock.dueIn(planned);
  if (naps) {
    context_.control->nap(planned);
    due_ = {};
  } else {
    hear(planned);
  }
  advanceClock(driver_ == Driver::asleep ? std::min(progress_due_, driver_due_) : progress_due_);
  countWakeUp(before);
}

// The descriptor can be ready although the transport has nothing, as with UCX after a peer's death.
bool EngineCore::criesWolf() {
  if (idle_wakeups_ < kSpinLimit) return false;
  context_.count("spins");
  idle_wakeups_ = kSpinLimit - 10;
  return true;
}

void EngineCore::countWakeUp(Time asleep_since) {
  if (context_.clock.now() - asleep_since >= kNap) {
    if (idle_wakeups_ < kSpinLimit - 10) idle_wakeups_ = 0;
  } else {
    ++idle_wakeups_;
  }
}

// What others send for a collective that the local rank has not begun can wait for it: whoever
// drives then reads it without a change of threads.
bool EngineCore::armProgress() {
  return quiet() ? context_.transport->armIdle() : context_.transport->arm();
}

// Some events of a transport show only when it is polled. They matter while this rank waits.
Time EngineCore::looksAgain() const {
  const Duration longest = context_.transport->longestSleep();
  return longest == Duration::max() || quiet() ? kNever : context_.clock.now() + longest;
}

Time EngineCore::nextDeadline() const {
  Time next = context_.timers.empty() ? kNever : context_.timers.begin()->first;
  for (const auto& [id, entry] : groups_) {
    next = std::min({next, entry.runtime->nextDeadline(), entry.runtime->attempts().nextPoll()});
  }
  const Time oldest = context_.pool.oldestBorrowed();
  return oldest == kNever ? next : std::min(next, oldest + kBorrowLimit);
}

void EngineCore::tickDue() {
  const Time now = context_.clock.now();
  while (!context_.timers.empty() && context_.timers.begin()->first <= now) {
    auto action = std::move(context_.timers.begin()->second);
    context_.timers.erase(context_.timers.begin());
    action();
  }
  for (auto& [id, entry] : groups_) {
    if (entry.runtime->nextDeadline() <= now) entry.runtime->tick();
  }
  if (now >= receiver_.nextPing()) receiver_.pingPeers(now, quiet());
}

void EngineCore::shutdown() {
  if (!origin_.here()) {
    // A child of fork() has no such thread, and must not touch descriptors that it shares with its
    // parent: what they belong to is left alone.
    static_cast<void>(new std::thread(std::move(thread_)));
    static_cast<void>(context_.control.release());
    static_cast<void>(context_.transport.release());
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
    if (!entry.leaving) runGuarded([&] { groups_.sayLeave(id); });
    entry.shared->endFastPath();
    std::lock_guard lock(entry.shared->mutex);
    entry.shared->aborted = entry.shared->left = true;
    entry.shared->changed.notify_all();
  }
  runGuarded([this] { context_.control->shutdown(300); });
  runGuarded([this] { context_.transport->shutdown(1000); });
  sends_.releasePayloads();
  receiver_.releasePayload();
  groups_.clear();
  if (trace_) trace_->close();
  peers_.clear();
  context_.pool.releaseIdle();
  context_.control.reset();
  context_.transport.reset();
  stopped_ = true;
  nudge_.send();
}

std::shared_ptr<Group> EngineCore::createGroup(GroupConfig config) {
  if (config.size == 0 || config.size > kMaxRanks || config.rank.value >= config.size ||
      config.records.size() != config.size) {
    throw std::invalid_argument(
        "group of " + std::to_string(config.size) + " ranks, rank " +
        std::to_string(config.rank.value) + ", " + std::to_string(config.records.size()) +
        " address records: sizes must agree and be at most " + std::to_string(kMaxRanks));
  }
  openTrace(config.rank);
  if (!groups_.reserve(config.id)) {
    throw std::invalid_argument("a group with the identity of '" + config.name +
                                "' exists in this process already; destroy it first");
  }
  auto shared = std::make_shared<GroupShared>(config.report_history);
  for (std::uint32_t r = 0; r < config.size; ++r) {
    if (r == config.rank.value || config.absent.contains(Rank{r})) continue;
    shared->not_ready[Rank{r}] = kNotMet;
  }
  auto handle = std::make_shared<GroupHandle>(shared_from_this(), config, shared);
  if (!post([this, config = std::move(config), shared]() mutable {
        groups_.addGroup(*this, std::move(config), shared);
      })) {
    throw std::runtime_error("the engine of this process has been shut down");
  }
  return handle;
}

// On the caller's thread: it learns what is wrong, and the progress thread waits for no file.
void EngineCore::openTrace(Rank rank) {
  std::lock_guard lock(trace_mutex_);
  if (trace_opened_) return;
  std::shared_ptr<TraceFile> trace = TraceFile::wanted(rank, config_.log);
  trace_opened_ = true;
  if (trace) post([this, trace = std::move(trace)] { trace_ = trace; });
}

void EngineCore::meet(const std::string& record) {
  post([this, record] {
    if (record != context_.record) peers_.peerFor(record);
  });
}

std::pair<std::size_t, std::size_t> EngineCore::reachable(const std::vector<std::string>& records) {
  using Counts = std::pair<std::size_t, std::size_t>;
  // A progress thread that is too busy to reply is no evidence that the peers are gone.
  return ask<Counts>([this, records] { return peers_.reachable(records); }, {0, records.size()});
}

BlockRef EngineCore::refer(std::span<const std::byte> payload) {
  auto memory = context_.transport->refer(payload);
  return memory ? context_.pool.refer(payload, std::move(memory)) : BlockRef();
}

StatsMap EngineCore::stats() const {
  auto* self = const_cast<EngineCore*>(this);
  return self->ask<StatsMap>([self] { return self->collectStats(); }, {});
}

StatsMap EngineCore::collectStats() {
  StatsMap out;
  for (const auto& [name, value] : context_.counters) out[name] += value;
  context_.transport->addStats(out);
  for (const char* name :
       {"bytes.sent", "bytes.received", "bytes.shm.sent", "bytes.shm.received"}) {
    out[name] += static_cast<double>(fast_path_bytes_);
  }
  const auto control = context_.control->counters();
  out["rejected.garbage"] = static_cast<double>(control.rejected_garbage);
  out["rejected.secret"] += static_cast<double>(control.rejected_secret);
  out["rejected.handshake_timeout"] = static_cast<double>(control.rejected_timeout);
  out["rejected.duplicate_connection"] = static_cast<double>(control.rejected_duplicate);
  out["link.resumed"] = static_cast<double>(control.resumed);
  out["link.forwarded_bytes"] = static_cast<double>(control.forwarded_bytes);
  out["control.frames_dropped"] = static_cast<double>(control.frames_dropped);
  out["staging.bytes_in_use"] = static_cast<double>(context_.pool.bytesInUse());
  out["staging.bytes_held"] = static_cast<double>(context_.pool.bytesResident());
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
