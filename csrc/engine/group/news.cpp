#include "engine/group/news.hpp"

#include "engine/diagnostics/deadlines.hpp"

namespace papilio::engine {

using fault::EventKind;

void News::sayBeginning() const {
  const GroupConfig& config = group_.config;
  if (config.view > ViewNumber{1}) sayView();
  if (config.rank == Rank{0} && config.view == ViewNumber{1}) {
    group_.log(LogLevel::info, Seq{}, describeDeadlines(config.options));
  }
}

void News::sayView() const {
  const GroupConfig& config = group_.config;
  const auto list = [](const ContributorSet& ranks) {
    std::string out;
    ranks.forEach([&](Rank rank) { out += (out.empty() ? "" : ",") + std::to_string(rank.value); });
    return out;
  };
  fault::Event event;
  event.kind = EventKind::view;
  event.rank = config.rank;
  event.detail = "view " + std::to_string(config.view.value) + " begins with ranks " +
                 list(ContributorSet::firstN(config.size) - config.absent);
  if (!config.absent.empty()) event.detail += ", without " + list(config.absent);
  if (!config.fresh.empty()) event.detail += "; new: " + list(config.fresh);
  group_.log(LogLevel::warn, Seq{}, event.detail);
  if (!config.on_event) return;
  config.on_event(event);
  event.kind = EventKind::rejoined;
  config.fresh.forEach([&](Rank rank) {
    event.rank = rank;
    config.on_event(event);
  });
}

void News::say(const fault::Event& event) const {
  const std::string peer = "peer " + std::to_string(event.rank.value);
  const std::string why = std::string(name(event.reason)) + ": " + event.detail;
  const std::string plainly = name(event.kind) + (" " + peer) + " (" + why + ")";
  const auto log = [&](LogLevel level, const std::string& text) {
    group_.log(level, event.seq, text);
  };
  switch (event.kind) {
    case EventKind::peer_lost:
      log(event.reason == Reason::left ? LogLevel::info : LogLevel::warn,
          peer + " lost (" + why + "); going on without it");
      sayWhoLeads(event);
      break;
    case EventKind::blacklisted: log(LogLevel::warn, peer + " blacklisted (" + why + ")"); break;
    case EventKind::readmitted:
      log(LogLevel::warn, peer + " readmitted (" + event.detail + ")");
      break;
    case EventKind::view: log(LogLevel::warn, peer + " " + why); break;
    case EventKind::isolated: log(LogLevel::warn, event.detail); break;
    case EventKind::equivocation:
      log(LogLevel::error, peer + " sent inconsistent results (" + event.detail +
                               "): its memory or software is faulty, and replicas may now differ; "
                               "remove its host from the job and test it");
      break;
    default: log(LogLevel::debug, plainly);  // another line says it
  }
  if (group_.config.on_event) group_.config.on_event(event);
}

// Most scripts save and print on rank 0, and nobody would notice for hours that this has ended.
void News::sayWhoLeads(const fault::Event& event) const {
  const Rank me = group_.config.rank;
  const ContributorSet& miners = group_.config.options.miners;
  const auto left = (group_.machine->members().present() - miners).ranks();
  const bool leads =
      !left.empty() && left.front() == me && event.rank < me && !miners.contains(event.rank);
  if (group_.config.name != "world" || event.reason == Reason::left || !leads) return;
  group_.log(LogLevel::warn, event.seq,
             "this rank is now papilio.leader(), the lowest live rank. Code that the script runs "
             "only on rank 0 does not run while rank 0 is absent");
}

void News::sayWhoIsLeftOut(const fault::Report& report) {
  constexpr std::uint64_t kAnew = 1000;  // rounds without it: then it is news again
  for (const auto& [rank, reason] : report.blamed) {
    if (reason != Reason::nonfinite) continue;
    const auto [last, first] = left_out_.try_emplace(rank, report.seq);
    const bool news = first || report.seq.value > last->second.value + kAnew;
    last->second = report.seq;
    if (!news) continue;
    const std::string who =
        rank == group_.config.rank ? "this rank" : "rank " + std::to_string(rank.value);
    group_.log(LogLevel::warn, report.seq,
               "gradients of " + who +
                   " have NaN or Inf and are left out of averages (nonfinite=\"drop\"): "
                   "look at its data and loss; a loss scaler does not see them");
  }
}

}  // namespace papilio::engine
