// What the machine asks for. Bytes are named by round and chunk, never held.
#pragma once

#include <variant>
#include <vector>

#include "fault/protocol/messages.hpp"

namespace papilio::fault::protocol {

namespace effect {

// This rank's word on a part (Machine::word). With data it waits for a credit; the result that this
// rank has already goes at once. `to` is the reducer; Round::nextHop() names the receiver.
struct SendContribution {
  Rank to;
  Seq seq;
  ChunkIndex chunk;
  bool result = false;
};
// A result that is kept here; of this rank's own part in a copy, its data.
struct SendResult {
  Rank to;
  Seq seq;
  ChunkIndex chunk;
};
// Reduce the data that these have sent, keep the result, then call Machine::onReduced().
// Here and in Release, `part` may be a relaySlot().
struct Reduce {
  Seq seq;
  ChunkIndex chunk;
  ContributorSet from;
};
// The kept result goes into the user's memory.
struct Apply {
  Seq seq;
  ChunkIndex chunk;
};
// That result is not needed any more.
struct Release {
  Seq seq;
  ChunkIndex chunk;
};
// Whatever is kept of that round.
struct Forget {
  Seq seq;
  SchemaHash schema;
};
struct SendControl {
  Rank to;
  ControlBody body;
};
struct Finish {
  Seq seq;
  RoundError error;
};
struct Waits {  // for people: long, in that round, for these
  Seq seq;
  ContributorSet ranks;
  bool silent = false;       // nothing has come from them meanwhile
  ContributorSet missing{};  // eviction.hpp
};
struct Lost {  // for people
  ContributorSet ranks;
  Reason why = Reason::none;
};

}  // namespace effect

using Effect = std::variant<effect::SendContribution, effect::SendResult, effect::Reduce,
                            effect::Apply, effect::Release, effect::Forget, effect::SendControl,
                            effect::Finish, effect::Waits, effect::Lost>;
using Effects = std::vector<Effect>;

}  // namespace papilio::fault::protocol
