// Defines, encodes and validates all control messages. The module `control` carries them as opaque
// frames.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <variant>
#include <vector>

#include "core/bytes.hpp"
#include "core/contributor_set.hpp"
#include "core/ids.hpp"
#include "core/reason.hpp"
#include "core/round_shape.hpp"
#include "core/time.hpp"
#include "core/view.hpp"

namespace papilio {

namespace msg {

// About calls. `seq` names a collective, or a message between two ranks by its sender's number.

// A strict collective was entered here, by a rank that counts on these members.
struct Enter {
  Seq seq;
  RoundShape shape;
  ContributorSet members;
};
// A message waits here for a receive.
struct Offer {
  Seq id;
  std::int32_t tag = 0;
  std::uint64_t bytes = 0;
  std::uint32_t blocks = 0;
};
// Requests the message that a receive has matched, or a chunk that did not arrive intact.
struct Want {
  static constexpr ChunkIndex kNoChunk{~0U};  // tells a miner that the round has begun

  Seq seq;
  ChunkIndex chunk{};
  RoundShape shape{};
  bool direct = false;  // send the contribution to the reducer, without the relay
};
// That call has ended here without its result: I give nothing and need nothing there any more.
struct Quit {
  // From a validator to a miner: the `culprits` are other miners, which it has lost or seen leave.
  static constexpr Seq kNoCall{0};

  Seq seq;
  Reason why = Reason::none;
  ContributorSet culprits{};  // with any it fails for all, because of these
  bool by_receiver = false;   // of a message
};

// About members.

// The group exists here; sent to every member once, and again after a reconnect.
struct Join {
  Rank rank;
  std::uint32_t size = 0;
};
// The group was destroyed here (a clean leave), or left for its next view. Counts when that many
// data messages have come from the sender, in all groups: between hosts it is faster than they are.
struct Leave {
  Rank rank;
  bool for_next_view = false;
  std::uint64_t behind = 0;
};
// The coordinator's poll. It asks for the receiver's state, and for its call in the round `about`.
struct Ask {
  Seq about;
  ContributorSet owing;      // for these all others wait, …
  bool silent = false;       // … and these do not respond
  ContributorSet missing{};  // fault/protocol/eviction.hpp
};
// The reply to a poll. A rank also sends it unasked, to make the coordinator begin a poll.
struct Status {
  ContributorSet in;             // the sender's live members
  Seq entered;                   // the newest round
  Seq stuck;                     // the oldest one that the sender is in; 0: it is in none
  Duration waited{};             // for so long nothing has come in its rounds
  bool starts = false;           // that round is one of the first of its kind, which may take long
  Seq about;                     // 0: it has not come to the round that was asked about
  RoundShape shape;              // … else what it called there
  ContributorSet contributions;  // the ranks whose contributions it lacks there …
  ContributorSet results;        // … and whose results
  ContributorSet slow;     // these alone it has waited for most of the time, and for a patience
  ContributorSet quiet;    // nothing at all has come from these for long …
  ContributorSet damaged;  // … or it was damaged, again and again
  ContributorSet hears;    // from these a sign of life has come lately
  ContributorSet lost;     // no connection
  ContributorSet ended;    // their processes have ended, for certain
  ContributorSet told;     // these have got it unasked, and have not asked since
  bool declines = false;   // the sender only says that it lives; it follows a lower coordinator
  bool patient = false;    // the sender still accepts the wait for a rank that is busy
  bool excused = false;    // the sender evaluates or saves, and asks to be waited for
};
// These ranks are evicted. A rank that first learns this tells all others. It also acknowledges
// LEAVE.
struct Out {
  ContributorSet ranks;
  Reason why = Reason::none;
  std::optional<RoundShape> instead{};  // schema: what most others have …
  // … or in a tie, the other half's call; then all are evicted.
  std::optional<RoundShape> against{};
};
// The sender's announcement in a view change (fault/membership/view_change.hpp).
struct Next {
  Rank coordinator;                // from whom alone it takes the view …
  std::uint64_t reached = 0;       // … and passes no boundary after this one before …
  std::optional<NextView> view{};  // … or the view, if it has it
  bool operator==(const Next&) const = default;
};
// Rank 0 of a group on one host announces the memory of the fast path
// (engine/fast_path/fast_path.hpp).
struct FastPathMemory {
  std::uint32_t handle = 0;
};

}  // namespace msg

using ControlBody =
    std::variant<msg::Join, msg::Leave, msg::Enter, msg::Offer, msg::Want, msg::Quit, msg::Ask,
                 msg::Status, msg::Out, msg::Next, msg::FastPathMemory>;

struct ControlMessage {
  GroupId group;
  ControlBody body;
};

// Only a view with its joiners needs more than a few hundred bytes.
inline constexpr std::size_t kMaxControlBytes = 32 << 10;

std::vector<std::byte> encode(const ControlMessage& message);
// nullopt for anything that encode() can not have made.
std::optional<ControlMessage> parseControl(std::span<const std::byte> bytes);
// Does it name no rank beyond a group of that size? Machines count on that: ranks are indices
// there.
bool fitsGroup(const ControlBody& body, std::uint32_t size);
// A message without its group, as a part of something else.
void writeBody(ByteWriter& writer, const ControlBody& body);
std::optional<ControlBody> readBody(ByteReader& reader);
// "QUIT seq 7 because of {3}", for traces.
std::string describe(const ControlBody& body);

}  // namespace papilio
