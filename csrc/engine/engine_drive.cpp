// A thread that waits for a collective drives the engine meanwhile (docs/adr/0016): what it submits
// and what it waits for needs no change of threads.
#include <sched.h>

#include <algorithm>
#include <utility>

#include "engine/engine_core.hpp"

namespace papilio::engine {

void EngineCore::drive(const std::function<bool()>& done, Duration limit) {
  if (!origin_.here() || drive_lock_.mine()) return;
  if (has_driver_.exchange(true)) return wakeProgress();  // for what the caller has just posted
  const auto end = ActiveTime::RealClock::now() + limit;
  ++awake_;
  // Whoever does not let go of the drive lock (a bug) keeps the engine, but not the caller.
  bool locked = drive_lock_.lockUntil(end);
  try {
    if (locked) locked = driveUntil(done, end);
  } catch (...) {
    failure_ = std::current_exception();
  }
  --awake_;
  driver_ = Driver::none;
  if (locked && !stopped_) handBack();
  if (locked) drive_lock_.unlock();
  if (!locked) wakeProgress();
  has_driver_.store(false);
}

// Processes that had ended before a strict collective are known when it begins, as they are when
// the progress thread begins with it: it would fail because of them instead of going on over the
// rest. The progress thread is awake by now, and says so. False: the drive lock is lost.
bool EngineCore::hearOfEnds(ActiveTime::RealTime end) {
  if (context_.clock.now() < ends_heard_ + kEndsFresh) return true;  // to ask is a system call
  for (int i = 0; i < kEndsLimit && !stopped_ && context_.control->endsUnheard(); ++i) {
    if (!yieldUntil(end)) return false;
  }
  ends_heard_ = context_.clock.now();
  return true;
}

// Lets the ranks that are to send have the processor, where there are more ranks than processors.
// False: it has lost the drive lock.
bool EngineCore::yieldUntil(ActiveTime::RealTime end) {
  drive_lock_.unlock();
  sched_yield();
  return drive_lock_.lockUntil(end);
}

// False: it has lost the drive lock.
bool EngineCore::driveUntil(const std::function<bool()>& done, ActiveTime::RealTime end) {
  driver_ = Driver::awake;
  if (stopped_) return true;
  context_.transport->takeOver();
  advanceClock(progress_due_);  // it may have slept since
  if (asks_for_ends_.exchange(false) && !hearOfEnds(end)) return false;
  constexpr ActiveTime::RealTime kBusy{};
  auto idle_since = kBusy;
  auto yielded = kBusy;
  while (!stopping_ && !stopped_ && !failure_ && !done()) {
    // Not at the first look in vain: ranks that share the processor may have something to answer.
    const bool busy = step() || (idle_since != kBusy && sends_.sendAhead());
    const auto now = context_.clock.real();
    if (now >= end) return true;
    if (busy) {
      idle_since = kBusy;
      if (!drive_lock_.giveWayUntil(end)) return false;
      continue;
    }
    if (done()) return true;
    if (idle_since == kBusy) idle_since = yielded = now;
    if (now - idle_since < kSpin) {
      if (now - yielded < kYieldEvery && !drive_lock_.wanted() &&
          !context_.transport->sharesProcessor()) {
        continue;
      }
      yielded = now;
      if (!yieldUntil(end)) return false;
    } else if (!dozeAsDriver(end)) {
      return false;
    }
  }
  return true;
}

// False: as above.
bool EngineCore::dozeAsDriver(ActiveTime::RealTime end) {
  Duration planned =
      std::min<Duration>(std::min(nextDeadline(), looksAgain()) - context_.clock.now(),
                         end - ActiveTime::RealClock::now());
  if (planned <= Duration::zero()) return true;
  if (!context_.transport->armWaiter()) {
    if (++refusals_ < kRefusalLimit) return true;
    planned = std::min(planned, kNap);
  } else {
    refusals_ = 0;
  }
  const int fd = criesWolf() ? -1 : context_.transport->waiterFd();
  if (fd != context_.transport->waiterFd()) planned = std::min(planned, kNap);
  --awake_;
  bool locked = true;
  if (noCommands()) {
    driver_ = Driver::asleep;
    driver_due_ = context_.clock.dueIn(planned);
    if (trace_) trace_->flush();
    const Time before = context_.clock.now();
    drive_lock_.unlock();
    nudge_.await(fd, planned);
    locked = drive_lock_.lockUntil(std::max(end, driver_due_ + kNap));
    driver_ = Driver::awake;
    if (locked && !stopped_) {
      advanceClock(std::min(driver_due_, progress_due_));
      countWakeUp(before);
    }
  }
  ++awake_;
  return locked;
}

// Nothing is open here that others or the local rank wait for.
bool EngineCore::quiet() const {
  return !sends_.hasWork() && !sends_.waitsForMemory() &&
         std::all_of(groups_.begin(), groups_.end(),
                     [](const auto& entry) { return entry.second.runtime->quiet(); });
}

// The progress thread sleeps, and goes on to, unless there is work, or it would wake too late.
void EngineCore::handBack() {
  if (trace_) trace_->flush();
  const bool attended = noCommands() && !failure_ && !sends_.hasWork() && armProgress();
  if (!attended || nextDeadline() < progress_until_) wakeProgress();
}

// The transports remain armed for the thread that sleeps.
bool EngineCore::stepIn() {
  if (!origin_.here() || drive_lock_.mine() || !drive_lock_.tryLock()) return false;
  if (noCommands() && !stopping_ && !stopped_ && !failure_) return true;
  drive_lock_.unlock();
  return false;
}

void EngineCore::stepOut() {
  if (trace_) trace_->flush();
  const bool work = failure_ || sends_.hasWork() || context_.clock.gap() != Duration::zero();
  drive_lock_.unlock();
  if (work) wakeProgress();
}

}  // namespace papilio::engine
