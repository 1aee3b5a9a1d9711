// What other threads ask of the engine, and the reports that they read: each alone.
#include "engine/command.hpp"

#include <gtest/gtest.h>

#include <array>
#include <memory>
#include <vector>

#include "engine/diagnostics/report_history.hpp"

namespace papilio::engine {
namespace {

TEST(Command, RunsAndFreesWhatItHolds) {
  const auto held = std::make_shared<int>(0);
  const std::array<char, 1000> much{};
  std::vector<Command> commands;
  for (int k = 0; k < 10; ++k) {  // moved as the vector grows
    commands.emplace_back([held] { ++*held; });
    commands.emplace_back([held, much] { *held += 1 + much[0]; });
  }
  EXPECT_EQ(held.use_count(), 21);
  for (Command& command : commands) {
    Command taken = std::move(command);
    taken();
  }
  EXPECT_EQ(*held, 20);
  EXPECT_EQ(held.use_count(), 1);
}

TEST(ReportHistory, KeepsTheLastOnes) {
  ReportHistory history(3);
  const auto numbers = [&](std::size_t last) {
    std::vector<std::uint64_t> out;
    for (const auto& report : history.last(last)) out.push_back(report.seq.value);
    return out;
  };
  using List = std::vector<std::uint64_t>;
  const auto add = [&](std::uint64_t seq) {
    fault::Report report;
    report.seq = Seq{seq};
    history.add(report);
  };
  EXPECT_EQ(numbers(5), List{});
  for (const std::uint64_t seq : {1, 2}) add(seq);
  EXPECT_EQ(numbers(5), (List{1, 2}));
  for (const std::uint64_t seq : {3, 4, 5}) add(seq);
  EXPECT_EQ(numbers(5), (List{3, 4, 5}));
  EXPECT_EQ(numbers(2), (List{4, 5}));
  EXPECT_EQ(history.find(Seq{2}), nullptr);
  ASSERT_NE(history.find(Seq{3}), nullptr);
  history.find(Seq{3})->self_suspect = true;
  EXPECT_TRUE(history.last(3).front().self_suspect);
}

}  // namespace
}  // namespace papilio::engine
