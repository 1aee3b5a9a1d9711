// What the engine tells the protocol of one group, and asks of it. Pure: events in, time as an
// argument, effects out. Drain takeEffects() after every call; call tick() at nextDeadline().
//
//   judge()/onAccepted()  one data message: first its header, then, once its bytes are verified and
//                       in place, the confirmation; onDamaged() if a contribution is verified later
//   control(), peer*()  one control message, or what the engine knows of a member's process
//   enter*(), cancel()  the local rank
//
// Single-threaded. Ranks are group ranks; the caller has checked that `from` is who it says.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "core/control_message.hpp"
#include "core/wire.hpp"
#include "fault/effects.hpp"
#include "fault/host_share.hpp"
#include "fault/members.hpp"
#include "fault/options.hpp"
#include "fault/strict_round.hpp"

namespace papilio::fault {

struct MachineConfig {
  GroupId group;
  ViewNumber view{1};
  Rank me;
  std::uint32_t size = 1;
  GroupOptions options;
  ContributorSet absent;  // slots without a process in this view, and why
  Reason absent_because = Reason::dead;
  // So many averages at the beginning of the group may take a rank much longer, the first times
  // that it comes to one of their kind (first_steps.hpp).
  std::uint32_t first_rounds = 0;
};

// What to do with the payload of a data message.
enum class Admission : std::uint8_t {
  drop,   // nothing
  take,   // verify, keep as the result of that chunk, then onAccepted()
  keep,   // verify, keep as contribution, then onAccepted(); or verify when it is reduced:
          // onDamaged()
  apply,  // verify, copy into the user's tensor, keep as the result, then onAccepted()
  place,  // verify, copy to where the strict collective wants it, then onAccepted()
};

// Monotonic counters; why messages were dropped and how rounds ended.
struct MachineCounters {
  std::uint64_t rounds_complete = 0, rounds_degraded = 0, rounds_local = 0, rounds_failed = 0;
  std::uint64_t dropped_stale = 0, dropped_duplicate = 0;
  std::uint64_t dropped_malformed = 0, dropped_corrupt = 0, dropped_unexpected = 0;
  std::uint64_t left_behind = 0;   // ranks without which the others went on because they were slow
  std::uint64_t from_outside = 0;  // messages of ranks that are out …
  std::uint64_t of_wrong_model = 0;  // … for their model
  std::uint64_t of_banned = 0;       // of ranks whose data does not count here
  std::uint64_t bans = 0;            // for their model, or by the user
  std::uint64_t passed_on = 0;       // results that this rank gave instead of its data
  std::uint64_t stood_in = 0;        // parts that it made in the place of another rank
  std::uint64_t kept_bytes = 0;      // that it keeps its own value of, after an error
  std::uint64_t equivocations = 0;   // shards of which another rank got other results than this one
};

class Machine {
 public:
  virtual ~Machine() = default;

  // Before all else. `places`: who shares a host, by rank, equal numbers; empty: unknown.
  virtual void begin(Time now, const std::vector<std::uint32_t>& places) = 0;
  // Who is left behind can take the state of another rank, at the end of a step.
  virtual void onAttached() = 0;

  // The local rank.
  // `host`: what the tensor is made of, if the ranks of this host have combined theirs.
  virtual void enterAllreduce(Time now, Seq seq, const RoundShape& shape, Duration timeout,
                              HostShare host) = 0;
  virtual void enterStrict(Time now, Seq seq, StrictSpec spec, Duration timeout) = 0;
  // Ends a round of this rank early; unknown or ended rounds are left alone.
  virtual void cancel(Time now, Seq seq, ErrorKind kind, const std::string& text) = 0;
  virtual void cancelAll(Time now, ErrorKind kind, const std::string& text) = 0;
  virtual void ban(Time now, Rank rank, std::optional<Duration> term, const std::string& why) = 0;
  virtual void unban(Time now, Rank rank) = 0;

  // Data lane.
  virtual Admission judge(Time now, Rank from, const DataHeader& header) = 0;
  virtual void onAccepted(Time now, Rank from, const DataHeader& header, bool intact) = 0;
  // Reports of the engine about effects it performed.
  virtual void onReduced(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                         const ContributorSet& actual) = 0;
  // Data of these, accepted as intact, proved to be damaged when it was to be reduced.
  virtual void onDamaged(Time now, Seq seq, SchemaHash schema, ChunkIndex chunk,
                         const ContributorSet& from) = 0;
  virtual void onBlocksPosted(Time now, Rank to, Seq seq, std::uint16_t phase) = 0;

  // Control lane and process liveness.
  virtual void control(Time now, Rank from, const ControlBody& body) = 0;
  virtual void onPeerUp(Time now, Rank rank, Incarnation incarnation) = 0;
  virtual void onPeerGone(Time now, Rank rank, Reason reason, const std::string& evidence) = 0;
  // This process did not run for `gap`: whatever looks late now may be this rank's own doing.
  virtual void onPaused(Time now, Duration gap) = 0;
  // A member's progress thread answered a ping.
  virtual void onHeard(Time now, Rank from) = 0;

  virtual void tick(Time now) = 0;
  virtual Time nextDeadline() const = 0;
  virtual Effects takeEffects() = 0;
  // Effects that were performed: their memory serves the next ones.
  virtual void reuse(Effects&& performed) = 0;

  virtual const Members& members() const = 0;
  virtual const MachineCounters& counters() const = 0;
  virtual ViewNumber view() const = 0;
  // Contributors, weight and maker, for the header of an outgoing RESULT.
  virtual DataHeader resultHeader(Seq seq, SchemaHash schema, ChunkIndex chunk) const = 0;
  // Shape, weight and whose data it is, for the header of an outgoing CONTRIB. With kListens it has
  // no payload.
  virtual DataHeader contributionHeader(Seq seq, ChunkIndex chunk) const = 0;
  // Is the local contribution to this chunk still wanted by `to`?
  virtual bool wantsSend(Rank to, Seq seq, ChunkIndex chunk) const = 0;
  // Does the local tensor still hold this rank's input of the chunk? (Nothing was written to it.)
  virtual bool holdsInput(Seq seq, ChunkIndex chunk) const = 0;
  virtual const RoundShape* shapeOf(Seq seq, SchemaHash schema) const = 0;
  virtual std::uint64_t keptBytes() const = 0;
  virtual std::size_t roundsKept() const = 0;
};

}  // namespace papilio::fault
