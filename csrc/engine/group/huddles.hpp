// The engine's side of huddles (engine/fast_path/huddle.hpp), which the calling thread holds by
// itself: it brings their memory to all ranks, says whether a call may take the short way, and
// books one that has.
#pragma once

#include <vector>

#include "engine/group/collectives.hpp"

namespace papilio::engine {

class Huddles {
 public:
  Huddles(GroupContext& group, Collectives& collectives)
      : group_(group), collectives_(collectives) {}

  // For a call that is small enough; rank 0 makes the memory when the first one comes.
  bool allow(Seq seq);
  void onMemory(Rank from, const msg::Huddle& memory);
  void onDone(const Huddle& huddle, Seq seq, const RoundShape& shape, bool expendable);
  void onBrokenOff(std::uint64_t bytes);  // a duet, when so many had their result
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
