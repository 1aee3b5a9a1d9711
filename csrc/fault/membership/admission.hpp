// How a rank outside the view gets in. Pure: observations and time in, the next action out. The
// members' side of the decision is fault/membership/view_change.hpp.
#pragma once

#include <cstdint>
#include <map>

#include "core/contributor_set.hpp"
#include "fault/membership/stragglers.hpp"

namespace papilio::fault::membership {

// What an applicant knows about the job at one moment.
struct Observation {
  bool admitted = false;      // a view has answered its latest request
  bool finishing = false;     // the members have left their loop and wait for latecomers
  bool over = false;          // jobIsOver()
  std::size_t connected = 0;  // members with a connection
  std::size_t possible = 0;   // members that have a connection or may still get one
  bool advancing = false;     // since the last look, long work of the members has advanced
};

class Applicant {
 public:
  enum class Action : std::uint8_t { wait, ask, report, enter, job_over, no_members, timed_out };

  // `wait` limits the wait for admission, counted from the request or from the latest advance of
  // the members. `meet` limits the time without a connection to any member.
  Applicant(const GroupOptions& options, Duration wait, Duration meet)
      : options_(options), wait_(wait), meet_(meet) {}

  // Both return how long the rank stays away before it asks.
  Duration onEvicted(Time now, std::uint64_t step);
  Duration backOff(Time now);

  // Call it until it returns `enter` or a later value; the next call then begins a new request.
  Action look(Time now, const Observation& seen);

 private:
  Action decide(Time now, const Observation& seen);

  GroupOptions options_;
  Duration wait_;
  Duration meet_;
  Strikes evictions_;
  std::int64_t doublings_ = 0;
  Time away_until_{};
  Time asked_ = kNever;
  Time met_{};
  Time reported_{};
};

// Ranks outside the view whose processes still run. The members wait for them at the end of a loop,
// so that they receive the final state.
class Latecomers {
 public:
  explicit Latecomers(const GroupOptions& options);

  void onHeartbeat(Time now, Rank rank, std::int64_t count);
  ContributorSet awaited(Time now, const ContributorSet& members) const;

 private:
  struct Heartbeat {
    std::int64_t count = 0;
    Time changed{};
  };
  Duration silence_;
  std::map<Rank, Heartbeat> heartbeats_;
};

}  // namespace papilio::fault::membership
