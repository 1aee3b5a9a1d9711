// What the machines ask the engine to do. Effects are performed in order; a machine never performs
// anything itself. Bytes are named by (seq, schema, chunk), never held.
#pragma once

#include <cstdint>
#include <variant>
#include <vector>

#include "core/control_message.hpp"
#include "core/ids.hpp"
#include "fault/report.hpp"
#include "fault/term.hpp"

namespace papilio::fault {

namespace effect {

// Stage this rank's data of the chunk and send it, if it is still wanted by then. It uses a credit
// of the reducer `to`, and goes to Machine::nextHop().
struct SendContribution {
  Rank to;
  Seq seq;
  ChunkIndex chunk;
};
// Send the kept result of a closed chunk.
struct SendResult {
  Rank to;
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
  std::uint16_t flags = 0;
};
// Reduce the kept contributions in rank order, keep the encoded result, free the contributions,
// then call Machine::onReduced() with the senders whose data really went in. For a
// protocol::relaySlot() the result is a partial sum (term.hpp); report no senders if it is not
// finite.
struct Reduce {
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
  ContributorSet contributors;  // who sent them; each may stand for others too
  Term own{};                   // of this rank's data; the machine may have ended the call by now
};
// Copy the kept result into the user's tensor.
struct ApplyOwn {
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
};
// The user's tensor keeps (or gets, for SUM) the local value in this chunk.
struct FillLocal {
  Seq seq;
  ChunkIndex chunk;
};
struct SendControl {
  Rank to;
  ControlBody body;
};
// The collective is over; the engine must not touch the user's memory afterwards.
struct Finish {
  Seq seq;
  Report report;
  RoundError error;
};
// Free the kept result of that chunk, which no rank can need any more, and its unused
// contributions.
struct DropResult {
  Seq seq;
  SchemaHash schema;
  ChunkIndex chunk;
};
// Free every byte kept for that round and schema.
struct Forget {
  Seq seq;
  SchemaHash schema;
};
// Strict: stage and send this phase's piece for `to`, then call Machine::onBlocksPosted().
struct SendBlocks {
  Rank to;
  Seq seq;
  std::uint16_t phase = 0;
};
// Strict: all data of the phase is here; run its local operation.
struct RunPhase {
  Seq seq;
  std::uint16_t phase = 0;
  ContributorSet members;
};
// Who is on it now; and whether a member is missing that has not said goodbye.
struct LiveMembersChanged {
  ContributorSet in;
  bool misses = false;
};
struct Notify {
  Event event;
};
// A line for people; nothing has happened yet that an event could tell.
struct Warn {
  Seq seq;
  std::string text;
};
}  // namespace effect

using Effect =
    std::variant<effect::SendContribution, effect::SendResult, effect::Reduce, effect::ApplyOwn,
                 effect::FillLocal, effect::SendControl, effect::Finish, effect::DropResult,
                 effect::Forget, effect::SendBlocks, effect::RunPhase, effect::Notify, effect::Warn,
                 effect::LiveMembersChanged>;
using Effects = std::vector<Effect>;

}  // namespace papilio::fault
