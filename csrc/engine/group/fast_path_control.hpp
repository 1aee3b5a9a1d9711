// Shares the memory of the fast path (engine/fast_path/fast_path.hpp) with all ranks, admits calls
// to it, and records those that have completed there.
#pragma once

#include <vector>

#include "engine/group/collectives.hpp"

namespace papilio::engine {

class FastPathControl {
 public:
  FastPathControl(GroupContext& group, Collectives& collectives)
      : group_(group), collectives_(collectives) {}

  // Returns null if the call needs an ordinary round. Rank 0 creates the memory at the first call.
  std::shared_ptr<FastPath> admit(Seq seq);
  // Tells the ranks that attempt this call not to wait.
  void callOff(Seq seq);
  void onMemory(Rank from, const msg::FastPathMemory& memory);
  void onDone(const FastPath& fast_path, Seq seq, const RoundShape& shape, bool expendable);
  void onBrokenOff(std::uint64_t bytes);  // a pairwise exchange ended with so many finished
  void addStats(StatsMap& stats) const;

 private:
  bool allShareMemory() const;
  void take(std::optional<std::uint32_t> handle);

  GroupContext& group_;
  Collectives& collectives_;
  std::uint64_t broken_off_ = 0;
  bool tried_ = false;  // to get the memory
  std::vector<fault::Posted> posted_;
  std::vector<Norms::Sample> samples_;
};

}  // namespace papilio::engine
