#include "engine/diagnostics/global_ranks.hpp"

#include <gtest/gtest.h>

namespace papilio::engine {
namespace {

std::string noteOf(const std::string& name, std::vector<std::string> records) {
  GroupConfig config;
  config.name = name;
  config.records = std::move(records);
  recordGlobalRanks(config);
  return globalRanksNote(name);
}

TEST(GlobalRanks, NamesTheRanksThatDiffer) {
  EXPECT_EQ(noteOf("world", {"a", "b", "c", "d"}), "");
  EXPECT_EQ(noteOf("subgroup", {"c", "d"}), " [global ranks: 0=2, 1=3]");
  EXPECT_EQ(noteOf("subgroup", {"a", "c", "unknown"}), " [global ranks: 1=2]");
  EXPECT_EQ(noteOf("subgroup", {"a", "b"}), "");
}

}  // namespace
}  // namespace papilio::engine
