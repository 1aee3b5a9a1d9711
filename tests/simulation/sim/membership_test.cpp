// Whole jobs in virtual time, in which ranks are killed, restarted and slowed down. The view
// changes and the machines of fault/membership make all decisions; a training step is only a
// duration.
#include <gtest/gtest.h>

#include <algorithm>

#include "fault/membership/admission.hpp"
#include "fault/membership/rules.hpp"
#include "fault/membership/view_change.hpp"
#include "sim/event_queue.hpp"
#include "sim/random.hpp"

namespace papilio::fault::membership {
namespace {

constexpr Duration kCompute = 200ms;
constexpr std::uint64_t kJobSteps = 3000;

struct Process {
  Applicant applicant{{}, 1800s, 20s};
  Pace pace{{}};
  bool alive = true, asks = false, admitted = false;
  int slowdown = 1;
  std::uint64_t step = 0;
};

struct ElasticJob {
  ElasticJob(std::uint32_t size, std::uint64_t seed)
      : random(seed), processes(size), members(ContributorSet::firstN(size)) {}

  Time now() const { return Time{queue.now().time_since_epoch()}; }

  void run() {
    train();
    poll();
    while (finished.empty() && now() < Time{2h}) queue.step();
    EXPECT_TRUE(jobIsOver(finished));
  }

  void kill(Rank rank, Duration restart) {
    if (members == only(rank) || !processes[rank.value].alive) return;
    members.erase(rank);
    processes[rank.value].alive = false;
    queue.after(restart, [this, rank] { processes[rank.value] = {}; });
  }

  void poll() {
    for (std::uint32_t r = 0; r < processes.size(); ++r) {
      Process& process = processes[r];
      if (!process.alive) continue;
      latecomers.onHeartbeat(now(), Rank{r}, ++beats);
      if (!members.contains(Rank{r})) apply(Rank{r});
    }
    queue.after(100ms, [this] { poll(); });
  }

  void apply(Rank rank) {
    Process& process = processes[rank.value];
    const auto action =
        process.applicant.look(now(), {process.admitted, step == kJobSteps, jobIsOver(finished),
                                       members.count(), members.count()});
    EXPECT_LE(action, Applicant::Action::enter) << "rank " << rank.value << " gave up";
    process.asks = process.asks || action == Applicant::Action::ask;
    if (action != Applicant::Action::enter) return;
    process.asks = process.admitted = false;
    process.step = step;
    members.insert(rank);
  }

  void admit() {
    if (std::ranges::none_of(processes, [](const Process& p) { return p.alive && p.asks; })) return;
    std::vector<Party> parties;
    for (std::uint32_t r = 0; r < processes.size(); ++r) {
      if (processes[r].alive && processes[r].asks) parties.push_back({{Rank{r}, "record"}});
    }
    std::map<Rank, ViewChange> view_changes;
    for (const Rank rank : members.ranks()) {
      view_changes.try_emplace(rank, rank, members, Quorum::live).first->second.want(parties);
    }
    const auto boundary = vote(view_changes);
    ASSERT_TRUE(boundary && boundary->kind == Boundary::Kind::install);
    ContributorSet fresh;
    for (const Joiner& joiner : boundary->next.joiners) {
      fresh.insert(joiner.rank);
      processes[joiner.rank.value].admitted = true;
      apply(joiner.rank);
    }
    returned = returnedAfter(returned, members, fresh);
    EXPECT_EQ(members, boundary->next.members);
    EXPECT_NE(returned, members);
  }

  std::optional<Boundary> vote(std::map<Rank, ViewChange>& view_changes) const {
    for (bool news = true; std::exchange(news, false);) {
      for (auto& [from, view_change] : view_changes) {
        if (!view_change.look(step)) continue;
        news = true;
        for (auto& [to, other] : view_changes) {
          if (to != from) other.hear(from, *view_change.announcement());
        }
      }
    }
    return view_changes.begin()->second.at(step + 1);
  }

  void train() {
    admit();
    if (step == kJobSteps) return finish();
    const auto ranks = members.ranks();
    std::vector<Duration> busy(ranks.size());
    std::ranges::transform(ranks, busy.begin(), [&](Rank rank) {
      const int outlier = random.chance(0.02) ? 4 : 1;
      return (kCompute + random.upTo(kCompute / 5)) * outlier * processes[rank.value].slowdown;
    });
    const Duration period = std::ranges::max(busy);
    ++step;
    for (std::size_t i = 0; i < ranks.size(); ++i) {
      Process& process = processes[ranks[i].value];
      ++process.step;
      auto others = busy;
      others.erase(others.begin() + static_cast<std::ptrdiff_t>(i));
      if (!process.pace.onStep(period, busy[i], others)) continue;
      EXPECT_GT(process.slowdown, 1) << "a healthy rank has left";
      process.applicant.backOff(now());
      members.erase(ranks[i]);
    }
    queue.after(period, [this] { train(); });
  }

  void finish() {
    if (!latecomers.awaited(now(), members).empty()) return queue.after(20ms, [this] { train(); });
    members.forEach([&](Rank rank) { finished[rank] = members; });
  }

  sim::EventQueue queue;
  sim::Random random;
  std::vector<Process> processes;
  ContributorSet members, returned;
  Latecomers latecomers{{}};
  std::map<Rank, ContributorSet> finished;
  std::uint64_t step = 0;
  std::int64_t beats = 0;
};

TEST(ElasticJob, ARankThatIsThreeTimesSlowerCostsUnderATenth) {
  ElasticJob calm(3, 1), job(4, 1);
  job.processes[2].slowdown = 3;
  calm.run();
  job.run();
  EXPECT_GT(toSeconds(calm.now() - Time{}) / toSeconds(job.now() - Time{}), 0.9);
  EXPECT_EQ(job.processes[2].step, kJobSteps) << "it gets the final state";
}

TEST(ElasticJob, ARankThatRecoversIsReadmitted) {
  ElasticJob job(4, 2);
  job.processes[0].slowdown = 3;
  std::vector<std::uint32_t> sizes;
  for (const auto at : {20s, 60s, 130s})
    job.queue.after(at, [&] { sizes.push_back(job.members.count()); });
  job.queue.after(60s, [&] { job.processes[0].slowdown = 1; });
  job.run();
  EXPECT_EQ(sizes, (std::vector<std::uint32_t>{3, 3, 4}));
}

TEST(ElasticJob, EveryLiveRankEndsWithTheFinalState) {
  for (std::uint64_t seed = 1; seed <= 100; ++seed) {
    SCOPED_TRACE(seed);
    const auto size = static_cast<std::uint32_t>(2 + seed % 7);
    ElasticJob job(size, seed);
    for (int fault = 0; fault < 12; ++fault) {
      job.queue.after(job.random.upTo(500s), [&] {
        const Rank rank{job.random.rank(size)};
        if (job.random.chance(0.7))
          return job.kill(rank, job.random.chance(0.8) ? job.random.upTo(60s) : 9h);
        job.processes[rank.value].slowdown = 4;
      });
    }
    job.run();
    for (const Process& process : job.processes)
      EXPECT_TRUE(!process.alive || process.step == kJobSteps);
  }
}

}  // namespace
}  // namespace papilio::fault::membership
