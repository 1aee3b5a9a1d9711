// Applies the rule of fault/absence.hpp to the collectives of one group.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <utility>

#include "engine/engine.hpp"
#include "fault/absence.hpp"
#include "process_group/options.hpp"
#include "process_group/work/errors.hpp"

namespace papilio::pg {

// How many collectives of this process have failed within optimizer.step().
std::uint64_t failedUpdates();
// How many have got a substitute within a job's step, which the job must then discard.
std::uint64_t substitutesInSteps();
// The ranks that a sum has lacked before the first step.
ContributorSet lackedInSetup();

// It is called once for each group and need, on the thread that issues such a call in a job.
using Adviser = std::function<void(const std::string& group, const char* op, fault::Need need)>;
void setAdviser(Adviser adviser);

class Absences : public std::enable_shared_from_this<Absences> {
 public:
  struct Watch {
    fault::Need need = fault::Need::none;
    fault::Answer answer = fault::Answer::fail;
  };

  Absences(std::string group, const Settings& settings);

  // Runs on the thread that issues the call. `has_job`: the group belongs to attach() or DiLoCo.
  Watch watch(const RoundShape& shape, const char* op, bool has_job);
  // Returns `done`, with the watch's answer if the result lacks a rank that the call needs.
  engine::DoneFn around(Watch watch, ErrorContext context, engine::DoneFn done);

 private:
  void warnOnce(const RoundShape& shape, fault::Need need, const ErrorContext& context,
                const ContributorSet& absent);

  const std::string group_;
  const bool is_live_;  // of papilio.live_group(), so the next group will lack no rank
  const bool accepts_;
  const bool warns_;
  std::atomic<unsigned> advised_{0};  // a bit for each need
  std::mutex mutex_;
  std::set<std::pair<fault::Need, std::uint64_t>> warned_;  // with the number of elements
};

}  // namespace papilio::pg
