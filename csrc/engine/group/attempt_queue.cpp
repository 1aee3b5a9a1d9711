#include "engine/group/attempt_queue.hpp"

#include <sched.h>

#include <algorithm>
#include <stdexcept>
#include <utility>

namespace papilio::engine {

namespace {

// The ranks of a training reach a gradient bucket milliseconds apart. The wait delays the detection
// of a frozen rank, so it is also limited to a fraction of the patience.
constexpr Duration kArrivalLimit = 50ms;
constexpr int kWaitsPerPatience = 20;
constexpr Duration kSpin = 100us;
// The last rank to arrive waits 1 ms for the others to notice it.
constexpr Duration kPollEvery = 200us;
constexpr std::uint64_t kStepsPerTurn = 256;

}  // namespace

void AttemptQueue::submit(Ticket ticket, Request request, bool eligible) {
  Entry entry{std::move(ticket), std::move(request), eligible, group_.host.now()};
  if (idle() && !eligible) return startRound(std::move(entry));
  waiting_.push_back(std::move(entry));
  startWaiting();
}

AttemptQueue::Entry AttemptQueue::pop() {
  Entry entry = std::move(waiting_.front());
  waiting_.pop_front();
  return entry;
}

Attempt AttemptQueue::attemptOf(const Entry& entry) const {
  return std::visit([&](const auto& request) { return outcomes_.prepare(entry.ticket, request); },
                    entry.request);
}

void AttemptQueue::startWaiting() {
  while (!fast_path_ && !idle()) {
    const Entry& first = waiting_.front();
    const Seq seq = first.ticket.seq;
    if (first.eligible) fast_path_ = fast_path_control_.admit(seq);
    if (!fast_path_) {
      startRound(pop());
      continue;
    }
    const Attempt sum = attemptOf(first);
    posted_ = group_.host.now();
    fast_path_->post(seq, sum.shape, sum.tensor, group_.machine->resultDigestFor(seq),
                     posted_ - first.queued);
  }
}

void AttemptQueue::startRound(Entry entry) {
  fast_path_control_.callOff(entry.ticket.seq);
  std::visit(
      [&](auto& request) { collectives_.begin(std::move(entry.ticket), std::move(request)); },
      entry.request);
}

bool AttemptQueue::advance() {
  if (!fast_path_) return false;
  if (fast_path_->lacksRanks()) {
    const Duration waited = group_.host.now() - posted_;
    const Duration bound =
        std::min(group_.config.options.patience, waiting_.front().ticket.timeout);
    if (waited < std::min(kArrivalLimit, bound / kWaitsPerPatience) && group_.machine->whole()) {
      if (waited < kSpin && fast_path_->sharesProcessor()) sched_yield();
      return false;
    }
    fast_path_->giveUp();
  }
  if (fast_path_->await(kStepsPerTurn) != FastPath::End::open) {
    concludeAttempt();
    startWaiting();
  }
  return true;
}

void AttemptQueue::concludeAttempt() {
  const auto fast_path = std::exchange(fast_path_, nullptr);
  Attempt sum = attemptOf(waiting_.front());
  const Seq seq = waiting_.front().ticket.seq;
  if (fast_path->conclude(sum)) {
    fast_path_control_.onDone(*fast_path, seq, sum.shape, sum.expendable);
    outcomes_.record(seq, sum);
  }
  Entry entry = pop();
  if (sum.done || sum.failure != nullptr) {
    AttemptOutcomes::finish(entry.ticket, sum);
    // The other ranks continue with the result that this rank could not read.
    if (sum.failure != nullptr) throw std::runtime_error(sum.failure);
    return;
  }
  if (sum.kept != 0) {
    fast_path_control_.onBrokenOff(sum.kept * elementSize(sum.shape.dtype));
    outcomes_.shorten(entry.ticket, std::get<AllreduceRequest>(entry.request), sum.kept,
                      std::bind_front(&Collectives::onFallback, &collectives_));
  }
  startRound(std::move(entry));
}

void AttemptQueue::flush() {
  if (fast_path_) {
    fast_path_->giveUp();
    concludeAttempt();
  }
  while (!idle()) startRound(pop());
}

void AttemptQueue::abandon(const std::string& why) {
  fast_path_.reset();
  while (!idle()) {
    const Entry entry = pop();
    entry.ticket.fail(attemptOf(entry).shape, fault::ErrorKind::aborted, why, true);
  }
}

Time AttemptQueue::nextPoll() const {
  if (!fast_path_) return kNever;
  const Time now = group_.host.now();
  return now - posted_ < kSpin ? now : now + kPollEvery;
}

}  // namespace papilio::engine
