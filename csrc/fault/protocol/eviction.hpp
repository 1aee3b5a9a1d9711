// Who has to go, of those who may still live: decided by one rank, the chair, with everybody's
// answers in hand. Pure functions; the machine asks and publishes.
#pragma once

#include <map>
#include <optional>
#include <vector>

#include "fault/protocol/live_members.hpp"
#include "fault/protocol/messages.hpp"

namespace papilio::fault::protocol {

// As long as nothing comes from one that answers and says that it has sent all, in patiences.
inline constexpr int kLinkPatience = 3;

struct Poll {
  const LiveMembers& members;
  std::map<Rank, Status> of;  // the newest word of each that answers, the chair too
  ContributorSet silent;      // who has not answered for so long that it has to go …
  ContributorSet ended;       // … or has ended, with last words that may be lost
  Duration patience{};
  bool returns = false;                     // who answers, but does not come, is left behind
  const std::vector<std::uint32_t>& hosts;  // by rank, equal numbers on one host; empty: unknown
  // Who is out and may live, while that rank has not said that it knows: they may go on together.
  std::map<Rank, ContributorSet> unknown_to{};
  ContributorSet returned{};  // see outvoted()
};

// The oldest round that somebody waits in; 0: nobody waits. Miners count only if no validator
// waits.
Seq stuckAt(const Poll& poll);

// For whom the others wait: not those that can not go on themselves.
ContributorSet owing(const Poll& poll);
// Who can be blamed for it: silent, or busy with something else, while most answer.
ContributorSet missing(const Poll& poll);

// Who has ended, or does not answer.
Out unheard(const Poll& poll);
// Of those who answer: the first reason that is found, and whom it concerns; nobody: all have to
// wait on. Takes everybody's word about the round of stuckAt().
Out judge(const Poll& poll);

// Does one of `mates` run on the host of that rank? Then it is not the network that keeps it away.
bool hasMate(const Poll& poll, Rank rank, const ContributorSet& mates);
ContributorSet who(const Poll& poll);  // has answered

// May those who answer go on without these? A network that breaks leaves two parts, and only one
// may go on: the larger one, or of two halves that with the lowest rank. Hosts do not break in two.
// Only validators count.
bool mayGoOnWithout(const Poll& poll, const ContributorSet& ranks);

}  // namespace papilio::fault::protocol
