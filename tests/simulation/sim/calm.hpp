// The second half of a job. In the first one anything may happen, and no report may lie; then all
// faults are healed at once, and after a stated number of rounds everybody who is left has to be in
// everything again.
#pragma once

#include <string>
#include <vector>

#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "core/time.hpp"

namespace papilio::sim {

class World;

struct Calm {
  Seq begins;  // all faults end when the first rank enters this round …
  Seq whole;   // … from this one on every report has to be complete …
  Seq ends;    // … and this is the last one

  static Calm after(Seq last);
};

// Who can be asked for: runs, has its connections to all others that run, and a model like theirs.
ContributorSet membersLeft(const World& world);

// What is missing in the rounds from `from` on that `left` have returned; empty if nothing is.
std::vector<std::string> notWhole(const World& world, Seq from, const ContributorSet& left);

}  // namespace papilio::sim
