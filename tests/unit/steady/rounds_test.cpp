// Whatever a round needs, an earlier one has left: a steady run of them allocates nothing. The
// ranks are threads of this program, each with an engine of its own and the transports of one host.
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <barrier>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "engine/engine.hpp"
#include "process_group/transports.hpp"
#include "steady/allocations.hpp"

namespace papilio {
namespace {

using namespace std::chrono_literals;

constexpr std::uint32_t kRanks = 3;
constexpr auto kPatience = 60s;

struct Member {
  std::shared_ptr<engine::Engine> engine;
  std::shared_ptr<engine::Group> group;
  // Of its round. They outlive the engine, which may still be about to wake the waiting thread.
  std::atomic<bool> ended{false};
  bool complete = false;
  bool took_fast_path = false;  // in any round
};

std::vector<Member> team(fault::Mode mode, bool near) {
  std::vector<Member> members(kRanks);
  std::vector<std::string> records;
  for (Member& member : members) {
    engine::EngineConfig config;
    config.transports =
        pg::transports({"shm", control::overLoopback(), {}, "steady"}, [](const std::string&) {});
    config.log = [](engine::LogLevel, const std::string&) {};
    member.engine = engine::Engine::start(std::move(config));
    records.push_back(member.engine->localRecord());
  }
  for (std::uint32_t r = 0; r < kRanks; ++r) {
    engine::GroupConfig config;
    config.name = "steady";
    config.id = GroupId{1};
    config.rank = Rank{r};
    config.size = kRanks;
    config.records = records;
    config.report_history = 4;
    config.options.mode = mode;
    config.options.near = near;
    config.options.patience = kPatience;  // nobody is late on a loaded machine
    members[r].group = members[r].engine->createGroup(std::move(config));
  }
  for (Member& member : members) EXPECT_TRUE(member.group->waitReady(kPatience).empty());
  return members;
}

// As a collective of the process group: the caller drives the engine when it awaits it at once, and
// the progress thread does for DDP. Returns whether everybody's data is in it.
bool average(Member& member, std::vector<float>& data, bool awaited) {
  engine::AllreduceRequest request;
  request.data = data.data();
  request.shape.numel = data.size();
  request.shape.op = ReduceOp::avg;
  request.awaited = awaited;
  engine::Attempt sum{request.shape, reinterpret_cast<std::byte*>(data.data())};
  const bool first = static_cast<int>(data[0]) % 2 == 0;  // some ranks of each round
  if (awaited && first) member.group->attempt(sum);
  member.took_fast_path |= sum.done.has_value();
  if (sum.done) return true;
  if (sum.turn) request.attempt = &sum;
  member.ended = false;
  member.group->submit(std::move(request), std::nullopt, [&member](const engine::Completion& done) {
    member.complete = !done.error && done.report.outcome == fault::Outcome::complete;
    member.took_fast_path |= done.report.algorithm == Algorithm::fast_path;
    member.ended = true;
    member.ended.notify_all();
  });
  while (awaited && !member.ended) {
    member.group->drive([&member] { return member.ended.load(); }, kPatience);
  }
  member.ended.wait(false);
  return member.complete;
}

// Allocations of all ranks together in each of `windows` runs of so many rounds.
std::vector<std::uint64_t> measure(std::vector<Member>& members, std::size_t numel, bool awaited,
                                   int windows, int rounds) {
  std::vector<std::uint64_t> intermediates;
  intermediates.reserve(static_cast<std::size_t>(windows) + 1);
  std::barrier meet(
      kRanks, [&intermediates]() noexcept { intermediates.push_back(testing::allocations()); });
  std::atomic<int> wrong{0};
  {
    std::vector<std::jthread> ranks;
    for (std::uint32_t r = 0; r < kRanks; ++r) {
      ranks.emplace_back([&, r] {
        std::vector<float> data(numel);
        meet.arrive_and_wait();
        for (int window = 0; window < windows; ++window) {
          for (int k = 0; k < rounds; ++k) {
            const auto round = static_cast<float>(k);
            std::fill(data.begin(), data.end(), round + static_cast<float>(r));
            const bool complete = average(members[r], data, awaited);
            const auto right = std::count(data.begin(), data.end(), round + 1);  // of r = 0, 1, 2
            wrong += complete && right == static_cast<std::ptrdiff_t>(numel) ? 0 : 1;
          }
          meet.arrive_and_wait();
        }
      });
    }
  }
  EXPECT_EQ(wrong, 0) << "rounds";
  std::vector<std::uint64_t> out;
  for (std::size_t k = 1; k < intermediates.size(); ++k)
    out.push_back(intermediates[k] - intermediates[k - 1]);
  return out;
}

// What each round allocated would show in every window. Signs of life between processes, once a
// second, show in a few.
void expectNoAllocation(fault::Mode mode, bool near = false) {
  auto members = team(mode, near);
  for (const bool awaited : {true, false}) {
    for (const std::size_t numel : {1U << 10, 1U << 18}) {
      measure(members, numel, awaited, 1, 300);  // what is kept of rounds fills up
      const auto windows = measure(members, numel, awaited, 21, 20);
      const auto none = std::count(windows.begin(), windows.end(), 0U);
      EXPECT_GT(none, 10) << "of 21 windows, with " << numel << " elements, awaited: " << awaited
                          << "; the least had "
                          << *std::min_element(windows.begin(), windows.end());
    }
  }
  EXPECT_EQ(members[0].took_fast_path, near);
  for (Member& member : members) member.group->leave();
  for (Member& member : members) member.engine->shutdown();
}

TEST(SteadyRounds, AllocateNothing) { expectNoAllocation(fault::Mode::bounded); }
TEST(SlowSteadyRounds, NeitherWhereAllGetTheSame) { expectNoAllocation(fault::Mode::consistent); }
TEST(SlowSteadyRounds, NorOnTheFastPath) { expectNoAllocation(fault::Mode::consistent, true); }

}  // namespace
}  // namespace papilio
