#include "engine/diagnostics/global_ranks.hpp"

#include <map>
#include <mutex>

namespace papilio::engine {

namespace {

struct Directory {
  std::mutex mutex;
  std::map<std::string, std::uint32_t> rank_by_record;
  std::map<std::string, std::string> note_by_group;
};

// Never destroyed: the progress thread may log while the process exits.
Directory& directory() {
  static auto* const instance = new Directory;
  return *instance;
}

}  // namespace

void recordGlobalRanks(const GroupConfig& config) {
  auto& [mutex, rank_by_record, note_by_group] = directory();
  const std::lock_guard lock(mutex);
  std::string pairs;
  for (std::uint32_t rank = 0; rank < config.records.size(); ++rank) {
    if (config.records[rank].empty()) continue;
    if (config.name == "world") {
      if (!config.absent.contains(Rank{rank})) rank_by_record[config.records[rank]] = rank;
      continue;
    }
    const auto global = rank_by_record.find(config.records[rank]);
    if (global == rank_by_record.end() || global->second == rank) continue;
    pairs +=
        (pairs.empty() ? "" : ", ") + std::to_string(rank) + "=" + std::to_string(global->second);
  }
  note_by_group.erase(config.name);
  if (!pairs.empty()) note_by_group[config.name] = " [global ranks: " + pairs + "]";
}

std::string globalRanksNote(const std::string& group) {
  const std::lock_guard lock(directory().mutex);
  const auto found = directory().note_by_group.find(group);
  return found == directory().note_by_group.end() ? "" : found->second;
}

}  // namespace papilio::engine
