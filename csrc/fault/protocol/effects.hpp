// What the machine asks for. Bytes are named by round and chunk, never held.
#pragma once

#include <variant>
#include <vector>

#include "fault/protocol/messages.hpp"

namespace papilio::fault::protocol {

namespace effect {

// Sends this rank's message for a chunk (Machine::contribution). Data waits for a credit, but a
// result that this rank already has is sent at once. `to` is the reducer, and Round::nextHop()
// names the receiver.
struct SendContribution {
  Rank to;
  Seq seq;
  ChunkIndex chunk;
  bool result = false;
};
// Sends a result that this rank keeps. For its own chunk of a broadcast or gather, that is its
// data.
struct SendResult {
  Rank to;
  Seq seq;
  ChunkIndex chunk;
};
// Reduce the data that these ranks have sent, keep the result, and call Machine::onReduced(). Here
// and in Release, `chunk` may be a relaySlot().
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
