// Leaving a group in good order. What a rank sent last is still on its way when its control
// messages are there already, and ends with its process. So LEAVE says how many data messages went
// before it; it counts when these have come, and is answered by OUT. The leaver stays for that.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <utility>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/control_message.hpp"
#include "core/time.hpp"

namespace papilio::fault {

inline msg::Out answerTo(const msg::Leave& leave) { return {only(leave.rank), Reason::left}; }
inline bool releases(const ControlBody& body, Rank leaver) {
  const auto* out = std::get_if<msg::Out>(&body);
  return out != nullptr && out->why == Reason::left && out->ranks.contains(leaver);
}

// The leaver's side. Pure: ask look() about everybody again and again until over().
class Departure {
 public:
  // Who shows no sign of life for so long is stopped or cut off …
  static constexpr Duration kSilence = 1s;
  // … and to whom no further message comes, though it lives, has a broken link.
  static constexpr Duration kStandstill = 5s;

  Departure(Time now, std::uint32_t size, const ContributorSet& others)
      : begun_(now), waits_(others), others_(size, Other{false, 0, now}) {}

  struct Sight {
    bool flushed = false;   // the transport has everything that is due to this peer
    Time heard{};           // its last sign of life
    std::uint64_t got = 0;  // the messages that the peer says it has received
  };
  enum class Step : std::uint8_t { wait, say_leave };
  Step look(Time now, Rank rank, const Sight& sight);

  // It has all that it needs of this rank, or is gone itself.
  void onReleased(Rank rank) { waits_.erase(rank); }
  // Goes without waiting any longer.
  void hurry() { waits_ = {}; }
  bool waitsFor(Rank rank) const { return waits_.contains(rank); }
  bool over() const { return waits_.empty(); }
  // Did it hear LEAVE? Who did not is to hear it at the end.
  bool told(Rank rank) const { return others_[rank.value].told; }

 private:
  struct Other {
    bool told = false;
    std::uint64_t got = 0;
    Time moved{};
  };
  Time begun_;
  ContributorSet waits_;
  std::vector<Other> others_;
};

// The other side: LEAVEs of one peer process whose data has not come yet.
class EarlyLeaves {
 public:
  using Entry = std::pair<GroupId, msg::Leave>;
  static constexpr std::size_t kMost = 1024;  // more is nobody who plays by the rules

  bool add(GroupId group, const msg::Leave& leave) {
    if (early_.size() == kMost) return false;
    early_.emplace_back(group, leave);
    return true;
  }
  // One that counts now that so many messages have come.
  std::optional<Entry> takeDue(std::uint64_t came);
  bool empty() const { return early_.empty(); }
  void clear() { early_.clear(); }

 private:
  std::deque<Entry> early_;
};

}  // namespace papilio::fault
