// The real Network, Mesh and TCP route, on their threads and over loopback.
#include "slices/network.hpp"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "slices/background.hpp"
#include "slices/fake_fabric.hpp"
#include "slices/self_test.hpp"
#include "slices/switchboard.hpp"
#include "slices/workload.hpp"
#include "timing.hpp"

namespace papilio::slices::testing {
namespace {

using fault::GpuRoute;
using ::testing::AnyOf;
using ::testing::HasSubstr;

constexpr std::uint8_t kOnlyTcp = bitOf(GpuRoute::tcp);
constexpr Duration kPatience = 1h;  // no time limit of a network ends a wait

const Network::Tested& resultOf(const Network::Tests& tests, GpuRoute route) {
  return tests[static_cast<std::size_t>(route)];
}

// Returns the message of the future's exception, or an empty string.
template <class Result>
std::string errorOf(const std::shared_future<Result>& future) {
  if (future.wait_for(papilio::testing::allowedTime(1s)) != std::future_status::ready) {
    throw std::logic_error("a network has not answered");
  }
  try {
    future.get();
    return "";
  } catch (const std::exception& error) {
    return error.what();
  }
}

// TSan cannot see libstdc++ count the references to an exception. A shared future keeps its state
// until the message has been read, and TSan does see the release of that state.
template <class Result>
std::string errorOf(std::future<Result>& future) {
  return errorOf(future.share());
}

// The RDMA route is a fake, and GPU-direct cannot be opened.
struct Job {
  explicit Job(const NodeSizes& sizes)
      : cluster(sizes, 1, Timing::immediate),
        fabric(cluster.ranks.size(), Timing::immediate),
        networks(cluster.ranks.size()) {}

  ~Job() {
    networks.clear();
    finishBackground(kPatience);
  }

  void launch(Rank rank, std::uint8_t routes, Mesh::OpenSocket open_socket) {
    const auto open_route = [this, rank](GpuRoute route, Rail rail, int) {
      if (route == GpuRoute::direct || rank == lacks_card) throw std::runtime_error("no card");
      return (rail == 0 ? fabric : other_rails.at(rail - 1)).open(rank);
    };
    networks[rank.value] = std::make_unique<Network>(Network::Config{
        Plan(cluster.nodes, rank), cluster.devices[rank.value], routes, kPatience,
        rails.empty() ? Rail{0} : rails[rank.value], std::move(open_socket), open_route});
  }

  std::vector<Network::Tests> start(std::uint8_t routes = kOnlyTcp) {
    for (const Rank rank : cluster.ranks) launch(rank, routes, switchboard.openerOf(rank));
    std::vector<Network::Tests> tests;
    for (const auto& network : networks) tests.push_back(network->started().get());
    return tests;
  }

  Workload& prepare(std::vector<Call> calls) {
    return workloads.emplace_back(cluster, std::move(calls), Values::integers, workloads.size());
  }

  std::future<Network::Outcome> run(Rank rank, GpuRoute route = GpuRoute::tcp) {
    return networks[rank.value]->run(
        {cluster.nodes, workloads.back().entries(rank), route,
         cluster.devices[rank.value].blocks().lease(kSlabBytes, Place::pinned),
         &workloads.back().collectives(rank)});
  }

  std::vector<std::future<Network::Outcome>> runAll(GpuRoute route = GpuRoute::tcp) {
    std::vector<std::future<Network::Outcome>> outcomes;
    for (const Rank rank : cluster.ranks) outcomes.push_back(run(rank, route));
    return outcomes;
  }

  void expectAverage(std::vector<Call> calls, GpuRoute route = GpuRoute::tcp) {
    const Workload& workload = prepare(std::move(calls));
    std::vector<Totals> totals;
    for (auto& outcome : runAll(route)) totals.push_back(outcome.get().totals);
    EXPECT_TRUE(judge(cluster, totals).accepted);
    EXPECT_EQ(workload.findWrongResult(), "");
  }

  Cluster cluster;
  FakeFabric fabric;
  std::deque<FakeFabric> other_rails;  // nothing passes from one to another
  std::vector<Rail> rails;             // by rank
  Switchboard switchboard{Switchboard::Kind::loopback_tcp};
  std::optional<Rank> lacks_card;
  std::deque<Workload> workloads;
  std::vector<std::unique_ptr<Network>> networks;
};

std::vector<Call> mixedBatch() {
  return {{DType::float32, 100'003}, {DType::bfloat16, 65, ReduceOp::sum}, {DType::float64, 9001}};
}

// Nodes of up to two ranks have a pair of socket threads for each channel.
TEST(Network, StartsAndAveragesOverTcp) {
  for (const NodeSizes& sizes : {NodeSizes{1, 1}, {3, 2, 1}}) {
    Job job(sizes);
    for (const Network::Tests& tests : job.start()) {
      EXPECT_TRUE(resultOf(tests, GpuRoute::tcp).passed);
      EXPECT_FALSE(resultOf(tests, GpuRoute::rdma).passed);
    }
    const std::uint64_t progress = job.networks.front()->progress();
    job.expectAverage(mixedBatch());
    job.expectAverage({{DType::float16, 1}});
    EXPECT_NE(job.networks.front()->progress(), progress);
  }
}

TEST(Network, ABatchMayFollowOneThatIsUnderWay) {
  Job job({2, 1});
  job.start();
  std::vector<std::vector<std::future<Network::Outcome>>> batches;
  for (int count = 0; count < 3; ++count) {
    job.prepare(mixedBatch());
    batches.push_back(job.runAll());
  }
  for (std::size_t index = 0; index < batches.size(); ++index) {
    std::vector<Totals> totals;
    for (auto& outcome : batches[index]) totals.push_back(outcome.get().totals);
    EXPECT_TRUE(judge(job.cluster, totals).accepted);
    EXPECT_EQ(job.workloads[index].findWrongResult(), "");
  }
}

// Three hosts had three GPUs each. The second has lost its first rank, and the third its second.
TEST(SlowNetwork, RanksMeetOnACommonRailAfterALoss) {
  Job job({3, 2, 2});
  job.rails.resize(job.cluster.ranks.size());
  const std::vector<Rail> by_node[] = {{0, 1, 2}, {1, 2}, {0, 2}};
  for (std::size_t node = 0; node < job.cluster.nodes.size(); ++node) {
    auto rail = by_node[node].begin();
    job.cluster.nodes[node].ranks.forEach([&](Rank rank) { job.rails[rank.value] = *rail++; });
  }
  for (int rail = 1; rail < 3; ++rail) {
    job.other_rails.emplace_back(job.cluster.ranks.size(), Timing::immediate);
  }
  for (const Network::Tests& tests : job.start(kOnlyTcp | bitOf(GpuRoute::rdma))) {
    EXPECT_EQ(resultOf(tests, GpuRoute::rdma).problem, "");
  }
  job.expectAverage(mixedBatch(), GpuRoute::rdma);
  for (const Rank rank : job.cluster.nodes.front().ranks.ranks()) {
    EXPECT_EQ(job.fabric.bytesSentBy(rank) != 0, job.rails[rank.value] == 0);
    EXPECT_EQ(job.other_rails[0].bytesSentBy(rank) != 0, job.rails[rank.value] == 1);
  }
}

TEST(SlowNetwork, AveragesMoreThanTheSlabAndTheSocketsHold) {
  Job job({1, 1});
  job.start();
  job.expectAverage({{DType::float64, (kSlots + 2) * kStripeBytes / sizeof(double) + 1}});
}

// Rank 0 stalls between its two tensors, so no other rank can finish.
void expectAllFailAfter(const std::function<void(Job&)>& fault, const std::string& own_error) {
  Job job({2, 2, 1});
  job.start();
  Workload& workload = job.prepare({{DType::float32, 5000}, {DType::float32, 300'000}});
  workload.limitScatters(Rank{0}, 1);
  auto outcomes = job.runAll();
  for (const Rank rank : job.cluster.ranks) ASSERT_TRUE(workload.awaitGathers(rank, 1, 300s));
  fault(job);
  EXPECT_EQ(errorOf(outcomes.front()), own_error);
  for (const Rank rank : job.cluster.ranks) {
    if (rank != Rank{0}) {
      EXPECT_THAT(errorOf(outcomes[rank.value]), AnyOf(HasSubstr("given up"), HasSubstr("ended")));
    }
    EXPECT_EQ(workload.gathersLaunchedBy(rank), 1U);
  }
  auto later = job.run(Rank{1});
  EXPECT_NE(errorOf(later), "");
}

TEST(Network, ACancelledRankMakesAllOthersFail) {
  expectAllFailAfter([](Job& job) { job.networks.front()->cancel("a reason"); }, "a reason");
}

TEST(Network, ADestroyedRankMakesAllOthersFail) {
  expectAllFailAfter([](Job& job) { job.networks.front().reset(); }, "the connections were closed");
}

TEST(Network, ARankThatHasLeftBetweenTwoAttemptsFailsTheNext) {
  Job job({1, 1});
  job.start();
  job.networks.back().reset();
  job.prepare(mixedBatch());
  auto outcome = job.run(Rank{0});
  EXPECT_THAT(errorOf(outcome), HasSubstr("rank 1"));
}

TEST(Network, AStartEndsWhenItIsCancelledOrAConnectionIsRefused) {
  std::deque<std::promise<Descriptor>> unanswered;
  Job job({1, 1});
  job.launch(Rank{0}, kOnlyTcp,
             [&](Rank, std::uint32_t) { return unanswered.emplace_back().get_future(); });
  job.launch(Rank{1}, kOnlyTcp,
             [](Rank, std::uint32_t) { return std::promise<Descriptor>().get_future(); });
  job.networks[0]->cancel("a reason");
  EXPECT_EQ(errorOf(job.networks[0]->started()), "a reason");
  EXPECT_EQ(errorOf(job.networks[1]->started()), "no connection to rank 0 was opened");
}

TEST(Network, ARouteThatCorruptsDataFailsOnlyItsOwnSelfTest) {
  Job job({1, 1});
  bool fired = false;
  job.fabric.tamper = [&](Channel channel, std::span<std::byte> piece, auto) {
    if (channel == Channel::results && !std::exchange(fired, true)) piece.back() ^= std::byte{1};
  };
  std::vector<std::string> problems;
  for (const Network::Tests& tests :
       job.start(kOnlyTcp | bitOf(GpuRoute::rdma) | bitOf(GpuRoute::direct))) {
    EXPECT_TRUE(resultOf(tests, GpuRoute::tcp).passed);
    EXPECT_GT(resultOf(tests, GpuRoute::tcp).time, 0s);
    EXPECT_FALSE(resultOf(tests, GpuRoute::rdma).passed);
    EXPECT_EQ(resultOf(tests, GpuRoute::direct).problem, "no card");
    problems.push_back(resultOf(tests, GpuRoute::rdma).problem);
  }
  EXPECT_THAT(problems, ::testing::UnorderedElementsAre("its self-test gave a wrong average",
                                                        "a peer has closed its route"));
  job.expectAverage(mixedBatch());
}

TEST(SlowNetwork, ARouteThatOneRankCannotOpenIsTestedByNone) {
  Job job({1, 1});
  job.lacks_card = Rank{1};
  const auto tests = job.start(kOnlyTcp | bitOf(GpuRoute::rdma));
  EXPECT_EQ(resultOf(tests[0], GpuRoute::rdma).problem, "rank 1 could not open it");
  EXPECT_EQ(resultOf(tests[1], GpuRoute::rdma).problem, "no card");
  job.expectAverage(mixedBatch());
}

TEST(SlowNetwork, ARouteThatHasPassedCarriesTheAttemptsThatAskForIt) {
  Job job({2, 1});
  for (const Network::Tests& tests : job.start(kOnlyTcp | bitOf(GpuRoute::rdma))) {
    EXPECT_TRUE(resultOf(tests, GpuRoute::rdma).passed);
  }
  for (const GpuRoute route : {GpuRoute::rdma, GpuRoute::tcp, GpuRoute::rdma}) {
    const std::uint64_t before = job.fabric.bytesSentBy(Rank{0});
    job.expectAverage(mixedBatch(), route);
    EXPECT_EQ(job.fabric.bytesSentBy(Rank{0}) > before, route == GpuRoute::rdma);
  }
}

// The sibling has launched an all-gather for each of its matches, so this rank must learn of them.
TEST(Mesh, TheArrivalsOfASiblingThatHasLeftStillMatch) {
  Switchboard switchboard(Switchboard::Kind::unix_sockets);
  const fault::Nodes nodes = nodesWith({2});
  Mesh mesh(Plan(nodes, Rank{0}), switchboard.openerOf(Rank{0}), [] {});
  {
    Mesh sibling(Plan(nodes, Rank{1}), switchboard.openerOf(Rank{1}), [] {});
    mesh.arrive();
    sibling.arrive();
    sibling.receive();
    EXPECT_EQ(sibling.poll(), 1U);
  }
  mesh.arrive();
  EXPECT_FALSE(mesh.isBroken());
  EXPECT_THROW(mesh.receive(), std::runtime_error);
  EXPECT_EQ(mesh.poll(), 1U);
  EXPECT_TRUE(mesh.isBroken());
}

// The first transfer leaves the right bytes behind, which must not pass for the second.
TEST(LoopbackSelfTest, NoticesAStaleBuffer) {
  for (const bool is_stale : {false, true}) {
    FakeDevice device;
    FakeFabric fabric(2, Timing::immediate);
    int transfers = 0;
    fabric.tamper = [&](Channel, std::span<std::byte> piece, std::span<const std::byte> before) {
      if (++transfers == 2 && is_stale) std::ranges::copy(before, piece.begin());
    };
    auto test = std::async(std::launch::async, [&] {
      testLoopback(device, *fabric.open(Rank{0}), *fabric.open(Rank{1}), [] {});
    });
    EXPECT_EQ(errorOf(test),
              is_stale ? "a transfer between two buffers of the GPU was corrupted" : "");
    EXPECT_EQ(transfers, 2);
  }
}

}  // namespace
}  // namespace papilio::slices::testing
