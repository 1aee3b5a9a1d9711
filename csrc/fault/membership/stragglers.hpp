// The rules for ranks that respond but are slow. Pure: the caller supplies all measurements.
#pragma once

#include <cstdint>
#include <deque>
#include <vector>

#include "fault/options.hpp"

namespace papilio::fault::membership {

// Counts incidents within the last ten steps.
class Strikes {
 public:
  void add(std::uint64_t step);
  std::size_t count(std::uint64_t step) const;
  void clear() { steps_.clear(); }

 private:
  std::deque<std::uint64_t> steps_;
};

// How long this rank waits for a member that responds but does not call.
class BusyLimit {
 public:
  BusyLimit(const GroupOptions& options, Duration longest) : options_(options), longest_(longest) {}

  // A collective of this step made no progress for a patience.
  void onStall(std::uint64_t step) { stalls_.add(step); }
  // `follows`: the wait is in a training step of a loop that can skip steps.
  Duration at(std::uint64_t step, bool follows) const;

 private:
  GroupOptions options_;
  Duration longest_;
  Strikes stalls_;
};

// Decides whether the job would clearly process more samples per second without this rank. Each
// rank judges only itself, so members need not share this state.
class Pace {
 public:
  explicit Pace(const GroupOptions& options) : options_(options) {}

  // `own` and `others` are the times that the members computed in a step that took `period`.
  // Returns true if this rank should leave.
  bool onStep(Duration period, Duration own, std::vector<Duration> others);

 private:
  Duration timeLost(Duration period, Duration own, std::vector<Duration> all) const;

  GroupOptions options_;
  Duration debt_{};              // the time that this rank has cost the job lately
  std::uint32_t probation_ = 0;  // for so many steps, less evidence is enough
};

}  // namespace papilio::fault::membership
