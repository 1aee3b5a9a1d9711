// The contributions that a reducer or a relay has received for one chunk, and which of them count.
#pragma once

#include <map>
#include <optional>

#include "fault/protocol/live_members.hpp"
#include "fault/protocol/messages.hpp"

namespace papilio::fault::protocol {

struct Inbox {
  struct Selection {
    ContributorSet senders;
    ContributorSet covered;  // the ranks whose data they have sent
  };

  void add(Rank from, const Contribution& contribution);
  void remove(const ContributorSet& senders);
  ContributorSet shareOf(Rank sender) const;
  // The ranks that have sent a message, either themselves or through a live relay.
  ContributorSet heard(const LiveMembers& members) const;
  // The ranks whose data this rank omits as the reducer.
  ContributorSet banned(const LiveMembers& members) const;
  // Chooses contributions of live ranks such that no rank's data counts twice.
  Selection select(const ContributorSet& live, const ContributorSet& omit) const;
  // One of `ranks` that withheld its host's sum because it wrongly assumed that this rank has it.
  std::optional<Rank> withholding(const ContributorSet& ranks, const ContributorSet& covered) const;

  ContributorSet said;                    // the senders of any message
  ContributorSet data;                    // the senders of data
  ContributorSet relays;                  // the senders of a partial sum
  ContributorSet banning;                 // the senders that have banned the reducer
  std::map<Rank, ContributorSet> shares;  // for the senders that represent other ranks
};

}  // namespace papilio::fault::protocol
