#include "fault/membership/admission.hpp"

#include <algorithm>

namespace papilio::fault::membership {

namespace {

constexpr Duration kLongestBackoff = 1h;
constexpr Duration kBackoffHalves = 10min;  // after so long without another backoff
constexpr Duration kReportEvery = 10s;

}  // namespace

Duration Applicant::onEvicted(Time now, std::uint64_t step) {
  evictions_.add(step);
  if (evictions_.count(step) < options_.slow_strikes) return {};
  evictions_.clear();
  return backOff(now);
}

Duration Applicant::backOff(Time now) {
  doublings_ -= std::clamp<std::int64_t>((now - away_until_) / kBackoffHalves, 0, doublings_);
  const Duration term = options_.blacklist_base * (std::int64_t{1} << doublings_);
  if (term < kLongestBackoff) ++doublings_;
  away_until_ = now + std::min(term, kLongestBackoff);
  return away_until_ - now;
}

Applicant::Action Applicant::look(Time now, const Observation& seen) {
  const Action action = decide(now, seen);
  if (action >= Action::enter) asked_ = kNever;
  return action;
}

Applicant::Action Applicant::decide(Time now, const Observation& seen) {
  if (asked_ != kNever && seen.admitted) return Action::enter;
  if (seen.over) return Action::job_over;
  if (seen.possible == 0) return Action::no_members;
  if (asked_ == kNever) {
    if (now < away_until_ && !seen.finishing) return Action::wait;
    away_until_ = std::min(away_until_, now);
    asked_ = met_ = reported_ = now;
    return Action::ask;
  }
  if (seen.connected > 0) met_ = now;
  if (now - met_ > meet_) return Action::no_members;
  if (seen.advancing) asked_ = now;
  if (now - asked_ > wait_) return Action::timed_out;
  if (now - reported_ <= kReportEvery) return Action::wait;
  reported_ = now;
  return Action::report;
}

Latecomers::Latecomers(const GroupOptions& options)
    : silence_(std::max<Duration>(options.patience, 1s)) {}

void Latecomers::onHeartbeat(Time now, Rank rank, std::int64_t count) {
  if (count == 0) return;  // that rank has never called attach()
  Heartbeat& last = heartbeats_[rank];
  if (last.count != count) last = {count, now};
}

ContributorSet Latecomers::awaited(Time now, const ContributorSet& members) const {
  ContributorSet out;
  for (const auto& [rank, last] : heartbeats_) {
    if (now - last.changed < silence_) out.insert(rank);
  }
  return out - members;
}

}  // namespace papilio::fault::membership
