// Whose data does not count, why and until when.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <vector>

#include "core/ids.hpp"
#include "core/time.hpp"
#include "fault/report.hpp"

namespace papilio::fault {

class Blacklist {
 public:
  // Enters the rank; an entry without a term is not shortened by one with a term.
  const BlacklistEntry& add(Time now, Rank rank, Incarnation incarnation, Reason reason,
                            std::optional<Duration> term);
  bool remove(Rank rank) { return entries_.erase(rank) != 0; }
  bool contains(Rank rank) const { return entries_.contains(rank); }
  const BlacklistEntry* find(Rank rank) const;
  // Removes and returns the ranks whose term is over.
  std::vector<BlacklistEntry> expire(Time now);
  Time nextExpiry() const;
  std::vector<BlacklistEntry> entries() const;

 private:
  std::map<Rank, BlacklistEntry> entries_;
};

}  // namespace papilio::fault
