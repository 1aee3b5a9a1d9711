#include "process_group/collectives/absences.hpp"

#include <cstdio>
#include <string>

#include "core/kinds.hpp"
#include "engine/diagnostics/global_ranks.hpp"
#include "process_group/collectives/fault_policy.hpp"

namespace papilio::pg {

namespace {

using fault::Answer;
using fault::Need;

constexpr const char* kAbsenceRemedy =
    ". Divide the work among the ranks of papilio.live_group(), or do it on papilio.leader() and "
    "broadcast its result. If another rank's data will do, make the call inside papilio.tolerant()";
constexpr const char* kUpdateRemedy =
    ". This rank's parameters are now invalid, so start the job again from its checkpoint. If "
    "another rank's data will do, as for a sum of gradients, make the call inside "
    "papilio.tolerant()";

std::atomic<std::uint64_t> failed_updates{0};
std::atomic<std::uint64_t> substitutes_in_steps{0};
std::mutex setup_mutex;
ContributorSet lacked_in_setup;
Adviser the_adviser;  // set before the first group exists

ContributorSet lackedBy(const fault::Report& report, std::uint32_t size) {
  ContributorSet out;
  if (report.shape.kind == OpKind::broadcast) {
    if (report.outcome != fault::Outcome::complete) out.insert(Rank{report.shape.root});
    return out;
  }
  if (!report.chunks.empty()) out = ContributorSet::firstN(size);
  for (const auto& chunk : report.chunks) out = out - chunk.contributors;
  for (const auto& [rank, reason] : report.blamed) out.insert(rank);
  return out | report.late;
}

}  // namespace

std::uint64_t failedUpdates() { return failed_updates; }
std::uint64_t substitutesInSteps() { return substitutes_in_steps; }

ContributorSet lackedInSetup() {
  const std::lock_guard lock(setup_mutex);
  return lacked_in_setup;
}

void setAdviser(Adviser adviser) { the_adviser = std::move(adviser); }

Absences::Absences(std::string group, const Settings& settings)
    : group_(std::move(group)),
      is_live_(group_.contains("live-")),
      accepts_(settings.substitute == "warn"),
      warns_(settings.log_level != "error" && settings.log_level != "off") {}

Absences::Watch Absences::watch(const RoundShape& shape, const char* op, bool has_job) {
  if (ExemptCalls::active() || modeOverride() >= ModeOverride::tolerant) return {};
  fault::ProgramState program = programState();
  program.discardable &= has_job;
  const Need need = fault::needOf(shape, program);
  if (need == Need::setup && (accepts_ || is_live_)) return {};
  const Watch out{need, fault::answerTo(need, program, accepts_)};
  if (need == Need::none || need == Need::setup || out.answer == Answer::warn || is_live_)
    return out;
  // The program repeats this call, so it is better to wait for a stopped rank than to evict it.
  if (program.trains && out.need != Need::root) noteOwnShard();
  const unsigned bit = 1U << std::to_underlying(out.need);
  if (has_job && the_adviser && (advised_.fetch_or(bit) & bit) == 0)
    the_adviser(group_, op, out.need);
  return out;
}

engine::DoneFn Absences::around(Watch watch, ErrorContext context, engine::DoneFn done) {
  return [self = shared_from_this(), watch, context = std::move(context),
          done = std::move(done)](const engine::Completion& completion) mutable {
    const fault::Report& report = completion.report;
    const ContributorSet absent = lackedBy(report, context.size);
    if (completion.error || absent.empty()) return done(completion);
    const char* remedy = kAbsenceRemedy;
    switch (watch.answer) {
      case Answer::warn:
        self->warnOnce(report.shape, watch.need, context, absent);
        return done(completion);
      case Answer::discard_step: ++substitutes_in_steps; return done(completion);
      case Answer::fail_training: {
        const std::lock_guard lock(setup_mutex);
        lacked_in_setup = lacked_in_setup | absent;
        break;
      }
      case Answer::fail_update:
        ++failed_updates;
        remedy = kUpdateRemedy;
        break;
      case Answer::fail: break;
    }
    if (watch.answer == Answer::fail_training) return done(completion);
    engine::Completion failed = completion;
    failed.error = {
        fault::ErrorKind::peer_failed, absent,
        report.blamed.empty() ? Reason::dead : report.blamed.begin()->second,
        std::string("the call needs that rank, because ") + fault::reasonOf(watch.need) + remedy};
    done(failed);
  };
}

void Absences::warnOnce(const RoundShape& shape, Need need, const ErrorContext& context,
                        const ContributorSet& absent) {
  const std::lock_guard lock(mutex_);
  if (!warns_ || !warned_.emplace(need, shape.numel).second) return;
  std::fprintf(stderr,
               "papilio[rank %u/%u %s] rank %s is absent, so %s uses other ranks' data in its "
               "place (substitute='warn'). That may be wrong, because %s%s\n",
               context.rank.value, context.size, context.group.c_str(),
               fault::listed(absent).c_str(), describe(shape).c_str(), fault::reasonOf(need),
               engine::globalRanksNote(context.group).c_str());
}

}  // namespace papilio::pg
