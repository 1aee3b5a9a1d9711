// Runs the real rules of all ranks in a random order, over models of NCCL and of the engine.
#include "fault/running_vote.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdlib>
#include <map>
#include <random>
#include <string>

#include "fault/vote_order.hpp"

namespace papilio::fault {
namespace {

using Step = VoteOrder::Step;
constexpr std::size_t kCalls = 40;
const std::uint32_t kSeeds = std::getenv("PAPILIO_TEST_SOAK") != nullptr ? 5000 : 200;

enum class Fault : std::uint8_t { none, kill, freeze, mismatch, abort, timeout, no_memory, on_cpu };
// What a rank could do wrong around the rules. The simulation must notice each.
enum class Mistake : std::uint8_t { none, trusts_aborted_kernels, restores_one, keeps_nccl };

struct Scenario {
  std::uint32_t seed;
  std::uint32_t size;
  std::vector<Fault> faults;
  Mistake mistake = Mistake::none;
};

struct Seen {
  std::string problem;
  std::size_t faults = 0;
  std::size_t garbage = 0;  // kernels that have ended with it on a rank that has not aborted
  std::size_t shared_votes = 0;
  std::size_t committed = 0;
  std::size_t early_launches = 0;
};

class World {
 public:
  explicit World(const Scenario& scenario)
      : mistake_(scenario.mistake), random_(scenario.seed), ranks_(scenario.size) {
    rules_.hosts.of.resize(scenario.size);
    for (std::uint32_t index = 0; index < scenario.size; ++index) {
      Process& rank = ranks_[index];
      rank.me = Rank{index};
      rank.live = ContributorSet::firstN(scenario.size);
      for (std::size_t call = 0; call < kCalls; ++call) {
        rank.calls.push_back({static_cast<std::uint32_t>(call % 5), inputOf(rank.me, call)});
      }
    }
    for (const Fault fault : scenario.faults) {
      planned_.emplace(below(600), std::pair{fault, below(scenario.size)});
    }
  }

  Seen run() {
    for (now_ = 0; !std::ranges::all_of(ranks_, &Process::isDone); ++now_) {
      if (now_ > 400'000) return {"it hangs"};
      for (auto [at, end] = planned_.equal_range(now_); at != end; ++at) {
        inject(at->second.first, ranks_[at->second.second]);
      }
      Process& rank = ranks_[below(ranks_.size())];
      if (rank.is_dead || now_ < rank.frozen_until) continue;
      switch (below(4)) {
        case 0: issue(rank); break;
        case 1: runGpu(rank); break;
        default: runVoter(rank);
      }
      if (!seen_.problem.empty()) break;
    }
    return seen_;
  }

 private:
  static constexpr std::size_t kPatience = 1000;
  static constexpr std::int64_t kGarbage = -1;

  struct Call {
    std::uint32_t signature;
    std::int64_t value;
    bool has_memory = true;
    bool on_device = true;
    std::int64_t backup = 0;
    bool has_finished = false;
  };
  // The kernels of a communicator meet by their position.
  struct Kernel {
    std::map<Rank, std::pair<std::uint32_t, std::int64_t>> inputs;
    ContributorSet ended_early;
  };
  struct Collective {
    std::map<Rank, std::pair<std::string, HostBallot>> entries;
    std::map<Rank, std::int64_t> values;
    std::size_t since = 0;
    ContributorSet excused;  // they have timed out, and their entries are lost
    std::optional<ContributorSet> contributors;
  };
  enum class Phase : std::uint8_t { next, waits, has_read, votes, stages };
  struct Process {
    Rank me;
    std::vector<Call> calls;
    VoteOrder order;
    RunningVote running;
    ContributorSet live;
    std::size_t issued = 0, inputs = 0, head = 0, oldest = 0, seq = 0;
    std::deque<std::size_t> stream;  // the calls whose kernels have not ended
    std::size_t kernels = 0;         // that have ended
    Instance communicator;
    bool is_aborted = false;
    Phase phase = Phase::next;
    Step step = Step::opening;
    std::size_t since = 0;
    std::vector<RunningVote::Finished> finished;
    HostBallot ballot;
    bool times_out = false, has_failed = false, is_dead = false;
    std::size_t frozen_until = 0;
    std::map<std::size_t, ContributorSet> committed;

    bool isDone() const { return is_dead || head == kCalls; }
  };

  static std::int64_t inputOf(Rank rank, std::size_t call) {
    return static_cast<std::int64_t>(call + 1) << (8 * rank.value);
  }
  std::size_t below(std::size_t end) { return random_() % end; }

  void inject(Fault fault, Process& rank) {
    if (rank.isDone() || rank.issued == kCalls) return;
    ++seen_.faults;
    Call& next = rank.calls[rank.issued];
    if (fault == Fault::kill) rank.is_dead = true;
    if (fault == Fault::freeze) rank.frozen_until = now_ + below(2 * kPatience);
    if (fault == Fault::mismatch)
      next.signature = (next.signature + 1 + rank.me.value) % 5 + 5 * (rank.me.value / 4);
    if (fault == Fault::abort) rank.is_aborted = true;
    if (fault == Fault::timeout) rank.times_out = true;
    if (fault == Fault::no_memory) next.has_memory = false;
    if (fault == Fault::on_cpu) next.on_device = false;
  }

  std::size_t launch(Process& rank) {
    std::size_t count = 0;
    for (; !rank.is_aborted && rank.running.allowsNext() && rank.running.hasRoom(); ++count) {
      const std::size_t index = rank.oldest + rank.running.launched();
      rank.calls[index].backup = rank.calls[index].value;
      rank.stream.push_back(index);
      rank.running.onLaunch();
    }
    return count;
  }

  void issue(Process& rank) {
    if (rank.issued == kCalls || !rank.running.hasRoom()) return;
    const Call& call = rank.calls[rank.issued++];
    rank.running.issue(call.signature, call.has_memory && call.on_device);
    seen_.early_launches += launch(rank);
  }

  // A rank that aborts or dies inside a kernel can release its peers with anything.
  void runGpu(Process& rank) {
    if (rank.inputs < rank.issued && below(2) == 0) ++rank.inputs;
    if (rank.stream.empty() || rank.stream.front() >= rank.inputs) return;
    Call& call = rank.calls[rank.stream.front()];
    Kernel& kernel = kernels_[{rank.communicator.vote, rank.kernels}];
    kernel.inputs.try_emplace(rank.me, call.signature, call.value);
    call.value = kGarbage;
    ContributorSet present;
    std::int64_t sum = 0;
    bool is_sound = kernel.ended_early.empty();
    for (const auto& [peer, input] : kernel.inputs) {
      present.insert(peer);
      sum += input.second;
      is_sound = is_sound && input.first == call.signature;
    }
    const bool is_full = digestOf(present) == rank.communicator.members;
    if (rank.is_aborted) {
      kernel.ended_early.insert(rank.me);
    } else if (is_full && is_sound) {
      call.value = sum;
    } else if (is_full && below(50) == 0) {
      ++seen_.garbage;
    } else {
      return;
    }
    call.has_finished = true;
    rank.stream.pop_front();
    ++rank.kernels;
  }

  void runVoter(Process& rank) {
    if (rank.isDone() || rank.head == rank.issued) return;
    switch (rank.phase) {
      case Phase::next: return begin(rank);
      case Phase::waits: return await(rank);
      case Phase::has_read: return castBallot(rank);
      case Phase::votes: return countVotes(rank);
      case Phase::stages: return endStaging(rank);
    }
  }

  void begin(Process& rank) {
    if (rank.head >= rank.inputs) return;
    rank.has_failed = false;
    follow(rank, rank.order.begin());
  }

  void follow(Process& rank, Step step) {
    rank.step = step;
    rank.since = now_;
    rank.phase = Phase::waits;
    if (step == Step::committed) return complete(rank, rank.committed.at(rank.head));
    if (step != Step::staged) return;
    const std::size_t launched = rank.running.onStaged();
    if (launched > 0 && mistake_ != Mistake::keeps_nccl) close(rank);
    for (std::size_t index = 0; index < launched; ++index) {
      Call& call = rank.calls[rank.oldest + index];
      if (index == 0 || mistake_ != Mistake::restores_one) call.value = call.backup;
      call.has_finished = false;
    }
    ++rank.oldest;
    enter(rank, "staged", {}).values[rank.me] = rank.calls[rank.head].value;
    rank.phase = Phase::stages;
  }

  void close(Process& rank) {
    rank.is_aborted = true;
    rank.inputs = rank.issued;
    while (!rank.stream.empty()) runGpu(rank);
    rank.communicator = {};
    rank.kernels = 0;
  }

  void await(Process& rank) {
    const bool is_filler = rank.step == Step::closing && !rank.running.isOpened();
    if (!is_filler) launch(rank);
    const std::size_t limit = rank.step == Step::closing ? kPatience / 2 : kPatience / 50;
    const bool waits = !is_filler && rank.running.launched() > 0 && !rank.is_aborted &&
                       !rank.calls[rank.head].has_finished;
    if (waits && now_ - rank.since < limit) return;
    if (waits && rank.step == Step::closing) rank.is_aborted = true;
    rank.finished.clear();
    while (rank.finished.size() < rank.running.launched() &&
           rank.calls[rank.oldest + rank.finished.size()].has_finished) {
      rank.finished.emplace_back();
    }
    rank.phase = Phase::has_read;
  }

  void castBallot(Process& rank) {
    const bool is_intact = !rank.is_aborted || mistake_ == Mistake::trusts_aborted_kernels;
    if (!is_intact) close(rank);
    rank.ballot = {};
    if (rank.step == Step::opening || rank.running.isOpened()) {
      const bool on_device = rank.calls[rank.head].on_device;
      rank.ballot = {.on_device = on_device,
                     .may_start_nccl = 1,
                     .has_nccl = on_device && rank.communicator != Instance{},
                     .weight = 1,
                     .live = digestOf(rank.live),
                     .gpu = rank.me.value + 1,
                     .communicator = rank.communicator};
      rank.running.describe(rank.ballot, rank.finished);
    }
    rank.ballot.voted = 1;
    enter(rank, rank.step == Step::opening ? "opening" : "closing", rank.ballot);
    rank.phase = Phase::votes;
  }

  Collective& enter(Process& rank, const std::string& kind, const HostBallot& ballot) {
    Collective& collective = collectives_[++rank.seq];
    if (collective.entries.empty()) collective.since = now_;
    collective.entries[rank.me] = {kind + " " + std::to_string(rank.head), ballot};
    if (collective.entries.begin()->second.first != collective.entries[rank.me].first)
      seen_.problem = "the ranks issue different collectives at " + kind;
    return collective;
  }

  // Returns nothing while it runs, and no contributors if it has failed on this rank.
  std::optional<ContributorSet> outcome(Process& rank) {
    Collective& collective = collectives_.at(rank.seq);
    if (std::exchange(rank.times_out, false) || rank.has_failed) {
      rank.has_failed = true;
      if (!collective.contributors && below(2) == 0) collective.excused.insert(rank.me);
      return ContributorSet{};
    }
    if (!collective.contributors) decide(collective, rank.head);
    return rank.is_dead ? std::nullopt : collective.contributors;
  }

  // A rank that is too late or has made another call is left out for good.
  void decide(Collective& collective, std::size_t call) {
    const auto is_awaited = [&](const Process& rank) {
      return !rank.is_dead && !collective.entries.contains(rank.me);
    };
    for (Process& rank : ranks_) {
      const bool is_late = now_ - collective.since > kPatience && now_ < rank.frozen_until;
      if (is_awaited(rank) && is_late) rank.is_dead = true;
    }
    if (std::ranges::any_of(ranks_, is_awaited)) return;
    collective.contributors.emplace();
    for (Process& rank : ranks_) {
      if (rank.calls[call].signature != call % 5) {
        rank.is_dead = true;
      } else if (collective.entries.contains(rank.me) && !collective.excused.contains(rank.me) &&
                 (!rank.is_dead || below(2) == 0)) {
        collective.contributors->insert(rank.me);
      }
    }
  }

  void countVotes(Process& rank) {
    const auto voters = outcome(rank);
    if (!voters) return;
    if (voters->empty() && rank.ballot.confirms != 0) return void(rank.is_dead = true);
    Votes votes(voters->empty() ? 0 : ranks_.size());
    for (const Rank voter : voters->ranks()) {
      votes[voter.value] = collectives_.at(rank.seq).entries.at(voter).second;
    }
    const AttemptPlan plan = isComplete(votes) ? planAttempt(votes, rules_) : AttemptPlan{};
    RunVerdict verdict = judgeRun(votes, plan);
    verdict.proceeds = verdict.proceeds && rank.step == Step::opening;
    rank.running.onVerdict(verdict);
    for (std::size_t index = 0; index < verdict.committed; ++index) {
      rank.committed[rank.oldest++] = plan.members();
    }
    seen_.shared_votes += verdict.committed > 1;
    if (rank.me == Rank{0}) seen_.committed += verdict.committed;
    if (rank.step == Step::closing)
      return follow(rank, rank.order.onClosing(verdict.committed, false));
    for (const Process& peer : ranks_) {
      if (peer.is_dead && !voters->contains(peer.me)) rank.live.erase(peer.me);
    }
    if (isComplete(votes)) followPlan(rank, planHostSum(votes, rules_.hosts.with(rank.me)));
    const Worth worth = worthOf(votes, rules_, rank.calls[rank.head].on_device);
    follow(rank, rank.order.onOpening(worth, verdict.committed));
  }

  void followPlan(Process& rank, const HostPlan& plan) {
    if (plan.step == HostPlan::Step::sum || plan.step == HostPlan::Step::keep) return;
    close(rank);
    if (plan.step != HostPlan::Step::start) return;
    rank.communicator = {static_cast<std::uint32_t>(rank.seq), digestOf(plan.ranks)};
    rank.is_aborted = false;
  }

  void endStaging(Process& rank) {
    const auto contributors = outcome(rank);
    if (!contributors) return;
    if (contributors->empty()) return complete(rank, only(rank.me));  // the input is intact
    std::int64_t sum = 0;
    for (const Rank one : contributors->ranks()) sum += collectives_.at(rank.seq).values.at(one);
    rank.calls[rank.head].value = sum;
    complete(rank, *contributors);
  }

  void complete(Process& rank, const ContributorSet& contributors) {
    std::int64_t expected = 0;
    for (const Rank one : contributors.ranks()) expected += inputOf(one, rank.head);
    if (rank.calls[rank.head].value != expected) seen_.problem = "a result is wrong";
    if (!rank.has_failed && results_.try_emplace(rank.head, expected).first->second != expected)
      seen_.problem = "the results differ";
    ++rank.head;
    rank.phase = Phase::next;
  }

  const Mistake mistake_;
  std::mt19937 random_;
  GpuRules rules_;
  std::vector<Process> ranks_;
  std::multimap<std::size_t, std::pair<Fault, std::size_t>> planned_;
  std::map<std::pair<std::uint32_t, std::size_t>, Kernel> kernels_;
  std::map<std::size_t, Collective> collectives_;
  std::map<std::size_t, std::int64_t> results_;
  std::size_t now_ = 0;
  Seen seen_;
};

Seen simulate(std::uint32_t seed, std::vector<Fault> faults, Mistake mistake = Mistake::none) {
  return World({seed, 2 + seed % 3, std::move(faults), mistake}).run();
}

TEST(RunningVote, WithoutFaultsEveryCallIsCommitted) {
  Seen all;
  for (std::uint32_t seed = 0; seed < 200; ++seed) {
    const Seen seen = simulate(seed, {});
    ASSERT_EQ(seen.problem, "") << seed;
    ASSERT_EQ(seen.committed, kCalls - 1) << seed;  // the first call starts NCCL
    all.shared_votes += seen.shared_votes;
    all.early_launches += seen.early_launches;
  }
  EXPECT_GT(all.shared_votes, 200U);
  EXPECT_GT(all.early_launches, 200U);
}

class RunningVoteFaults : public testing::TestWithParam<std::tuple<Fault, Fault>> {};

TEST_P(RunningVoteFaults, TheSurvivorsHaveEqualAndCorrectResults) {
  std::size_t faults = 0;
  for (std::uint32_t seed = 0; seed < kSeeds; ++seed) {
    const Seen seen = simulate(seed, {std::get<0>(GetParam()), std::get<1>(GetParam())});
    ASSERT_EQ(seen.problem, "") << seed;
    faults += seen.faults;
  }
  EXPECT_GT(faults, kSeeds);
}

auto allFaults() {
  return testing::Values(Fault::kill, Fault::freeze, Fault::mismatch, Fault::abort, Fault::timeout,
                         Fault::no_memory);
}

INSTANTIATE_TEST_SUITE_P(InPairs, RunningVoteFaults, testing::Combine(allFaults(), allFaults()));
INSTANTIATE_TEST_SUITE_P(OnACpu, RunningVoteFaults,
                         testing::Combine(testing::Values(Fault::on_cpu),
                                          testing::Values(Fault::on_cpu, Fault::kill,
                                                          Fault::abort)));

TEST(RunningVote, PeersOfAnAbortedKernelGetGarbageThatNoVoteCommits) {
  std::size_t garbage = 0;
  for (std::uint32_t seed = 0; seed < 1000; ++seed) {
    const Seen seen = simulate(seed, {Fault::abort, Fault::abort, Fault::mismatch});
    ASSERT_EQ(seen.problem, "") << seed;
    garbage += seen.garbage;
  }
  EXPECT_GT(garbage, 50U);
}

TEST(RunningVote, TheSimulationNoticesEachMistake) {
  using enum Mistake;
  for (const Mistake mistake : {trusts_aborted_kernels, restores_one, keeps_nccl}) {
    bool is_noticed = false;
    for (std::uint32_t seed = 0; seed < 1000 && !is_noticed; ++seed) {
      is_noticed = !simulate(seed, {Fault::abort, Fault::no_memory}, mistake).problem.empty();
    }
    EXPECT_TRUE(is_noticed) << std::to_underlying(mistake) + 0;
  }
}

struct Verdicts : testing::Test {
  Verdicts() {
    for (std::uint32_t rank = 0; rank < 3; ++rank) votes.push_back({.voted = 1, .confirms = 4});
  }
  RunVerdict judge() const {
    return judgeRun(votes, {.nodes = {{ContributorSet::firstN(3), 3}}, .calls = 4});
  }
  Votes votes;
};

TEST_F(Verdicts, ACommitEndsBeforeADifferentChecksumOrANonFiniteResult) {
  EXPECT_EQ(judge().committed, 4U);
  votes[2].nonfinite = 1 << 3;
  EXPECT_EQ(judge().committed, 3U);
  votes[1].checksums[2] = 7;
  EXPECT_EQ(judge().committed, 2U);
  EXPECT_FALSE(judge().corrupt);
  votes[0].nonfinite = 1;
  EXPECT_FALSE(judge().committed > 0 || judge().proceeds || judge().corrupt);
  votes[0].checksums[0] = 7;
  EXPECT_TRUE(judge().corrupt);
}

TEST(VoteOrder, UselessVotesBecomeRareAndAUsefulOneResetsThat) {
  VoteOrder order;
  const auto skipsAfter = [&](bool worth) {
    EXPECT_EQ(order.onOpening(worth ? Worth::yes : Worth::no, 0),
              worth ? Step::closing : Step::staged);
    int skips = 0;
    while (order.begin() == Step::staged) ++skips;
    return skips;
  };
  for (const int skips : {0, 1, 3, 7, 15, 31, 63, 127, 255, 255})
    EXPECT_EQ(skipsAfter(false), skips);
  EXPECT_EQ(skipsAfter(true), 0);
  EXPECT_EQ(skipsAfter(false), 0);
}

TEST(VoteOrder, ABatchThatAClosingVoteOpensNeedsNoOpeningVote) {
  VoteOrder order;
  EXPECT_EQ(order.onClosing(2, true), Step::committed);
  EXPECT_EQ(order.begin(), Step::committed);
  EXPECT_EQ(order.begin(), Step::closing);
  EXPECT_EQ(order.onClosing(0, true), Step::staged);
  EXPECT_EQ(order.begin(), Step::opening);
}

}  // namespace
}  // namespace papilio::fault
