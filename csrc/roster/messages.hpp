// What the ranks of a group say to each other about its collectives.
#pragma once

#include <cstdint>
#include <optional>
#include <variant>

#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "core/round_shape.hpp"
#include "core/time.hpp"
#include "fault/report.hpp"

namespace papilio::roster {

using fault::Reason;

// A result: who made it, whose data is in it, the sum of their weights, and whose data was left out
// because of a NaN or an infinity.
struct Made {
  Rank by;
  ContributorSet from;
  double weight = 0;
  ContributorSet dropped{};
};

// Data lane.

// To the maker of a part: my data, or the result if I have it already, or neither.
struct Word {
  Seq seq;
  ChunkIndex part;
  RoundShape shape;
  bool data = false;
  ContributorSet share;  // whose data it is, or will be in that of the first of them that is in
  std::optional<Made> result;
  Seq open;  // the oldest round that the sender is not through with
};
// From its maker, or from who speaks for the receiver's host.
struct Answer {
  Seq seq;
  ChunkIndex part;
  Made made;
  Seq open;  // the oldest round that somebody is not through with
};

// Control lane. Nothing travels there while nothing is wrong.

// That part arrived damaged: send it again.
struct Again {
  Seq seq;
  ChunkIndex part;
  RoundShape shape;
};
// I have ended that round without its result: I give nothing and need nothing there any more.
struct Quit {
  Seq seq;
};
// To the chair: I wait. These did not ask when they were told so.
struct Appeal {
  ContributorSet deaf;
};
// From the chair: how do things look from there, and what was called in that round?
struct Ask {
  Seq about;
  ContributorSet owing;      // for these all others wait, …
  bool silent = false;       // … who do not answer
  ContributorSet missing{};  // verdict.hpp
};
struct Status {
  ContributorSet in;       // by the sender's roster
  Seq entered;             // the newest round
  Seq stuck;               // the oldest one that the sender is in; 0: it is in none
  Duration waited{};       // for so long nothing has come in its rounds
  bool starts = false;     // that round is one of the first of its kind, which may take long
  Seq about;               // 0: it has not come to the round that was asked about
  RoundShape shape;        // … else what it called there
  ContributorSet words;    // whose words it lacks there …
  ContributorSet results;  // … and whose results
  ContributorSet slow;     // these alone it has waited for most of the time, and for a patience
  ContributorSet quiet;    // nothing at all has come from these for long …
  ContributorSet damaged;  // … or it was damaged, again and again
  ContributorSet hears;    // from these a sign of life has come lately
  ContributorSet lost;     // no connection
  ContributorSet ended;    // their processes have ended, for certain
};
// These are out. Whoever hears it for the first time tells everybody.
struct Out {
  ContributorSet ranks;
  Reason why = Reason::none;
  std::optional<RoundShape> instead;  // schema: what most others have …
  std::optional<RoundShape> against;  // … or one half, and this the other one: then all are out
};

using Control = std::variant<Again, Quit, Appeal, Ask, Status, Out>;

}  // namespace papilio::roster
