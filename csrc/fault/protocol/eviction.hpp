// Decides which of the ranks that may still live are evicted. The coordinator decides alone, from
// the replies to its poll. These functions are pure; the machine polls and publishes.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "fault/protocol/live_members.hpp"
#include "fault/protocol/messages.hpp"

namespace papilio::fault::protocol {

// The multiple of `patience` for which no data may come from a rank that replies and says that it
// has sent everything.
inline constexpr int kLinkPatience = 3;

struct Poll {
  const LiveMembers& members;
  std::map<Rank, Status> of;  // the newest reply of each rank, including the coordinator
  ContributorSet silent;      // these have not replied for so long that they are evicted …
  ContributorSet ended;       // … or have ended, and their last messages may be lost
  Duration patience{};
  bool returns = false;                     // a rank that replies but stays late is evicted
  const std::vector<std::uint32_t>& hosts;  // by rank, equal numbers on one host; empty: unknown
  // For each rank, the evicted ranks that may live and whose eviction it has not confirmed. It
  // could continue with them.
  std::map<Rank, ContributorSet> unknown_to{};
  ContributorSet returned{};  // see outvoted()
  // These have reported the same lost peers for so long that a peer which still replies is alive.
  ContributorSet lasting_losses{};
  // These reply again after an outage, and TCP may not have retransmitted their data yet.
  ContributorSet recovering{};
};

// The oldest round that somebody waits in; 0: nobody waits. Miners count only if no validator
// waits.
Seq stuckAt(const Poll& poll);

// For whom the others wait: not those that can not go on themselves.
ContributorSet owing(const Poll& poll);
// Returns the ranks to blame for the wait: those that are silent or busy elsewhere, provided that
// most ranks reply.
ContributorSet missing(const Poll& poll);

// Returns the ranks that have ended or do not reply.
Out unheard(const Poll& poll);
// Returns the first reason for an eviction among the ranks that have replied, and the ranks that it
// concerns. If there are none, all continue to wait. All replies must be about the round of
// stuckAt().
Out judge(const Poll& poll);

// Does one of `mates` run on the host of that rank? Then it is not the network that keeps it away.
bool hasMate(const Poll& poll, Rank rank, const ContributorSet& mates);
ContributorSet who(const Poll& poll);  // the ranks that have replied

// Whether the ranks that have replied may continue without these. A broken network leaves two
// partitions, and only the larger may continue, or in a tie the one with the lowest rank. A host is
// never partitioned. Only validators count.
bool mayGoOnWithout(const Poll& poll, const ContributorSet& ranks);

}  // namespace papilio::fault::protocol
