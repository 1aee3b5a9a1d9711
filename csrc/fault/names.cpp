#include "fault/report.hpp"

namespace papilio::fault {

const char* name(Outcome outcome) {
  return nameIn(std::array{"complete", "degraded", "local"}, outcome);
}

const char* name(Source source) {
  return nameIn(std::array{"reduced", "fetched", "redone", "local"}, source);
}

const char* name(ErrorKind kind) {
  return nameIn(std::array{"none", "PeerFailed", "SchemaMismatch", "Evicted", "QuorumLost",
                           "DeadlineExceeded", "Aborted", "Invalid"},
                kind);
}

const char* name(EventKind kind) {
  return nameIn(std::array{"peer_lost", "peer_slow", "blacklisted", "readmitted", "fallback",
                           "view", "isolated", "rejoined", "equivocation"},
                kind);
}

const char* name(PeerState state) {
  return nameIn(std::array{"live", "suspect", "blacklisted", "dead", "left", "joining", "self"},
                state);
}

std::string listed(const ContributorSet& ranks) {
  std::string out;
  ranks.forEach([&](Rank rank) { out += (out.empty() ? "" : ", ") + std::to_string(rank.value); });
  return out;
}

}  // namespace papilio::fault
