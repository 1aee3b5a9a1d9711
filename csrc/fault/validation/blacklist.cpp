#include "fault/validation/blacklist.hpp"

#include <algorithm>

namespace papilio::fault {

const BlacklistEntry& Blacklist::add(Time now, Rank rank, Incarnation incarnation, Reason reason,
                                     std::optional<Duration> term) {
  const Time expires = term ? now + *term : kNever;
  auto [it, fresh] = entries_.try_emplace(rank);
  BlacklistEntry& entry = it->second;
  if (!fresh && entry.expires == kNever && expires != kNever) return entry;
  if (!fresh && entry.reason == Reason::schema) return entry;  // no unban is to let it in again
  entry = {rank, incarnation, reason, 0, now, expires};
  return entry;
}

const BlacklistEntry* Blacklist::find(Rank rank) const {
  const auto it = entries_.find(rank);
  return it == entries_.end() ? nullptr : &it->second;
}

std::vector<BlacklistEntry> Blacklist::expire(Time now) {
  std::vector<BlacklistEntry> over;
  for (auto it = entries_.begin(); it != entries_.end();) {
    if (it->second.expires <= now) {
      over.push_back(it->second);
      it = entries_.erase(it);
    } else {
      ++it;
    }
  }
  return over;
}

Time Blacklist::nextExpiry() const {
  Time next = kNever;
  for (const auto& [rank, entry] : entries_) next = std::min(next, entry.expires);
  return next;
}

std::vector<BlacklistEntry> Blacklist::entries() const {
  std::vector<BlacklistEntry> out;
  for (const auto& [rank, entry] : entries_) out.push_back(entry);
  return out;
}

}  // namespace papilio::fault
