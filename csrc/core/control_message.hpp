// All messages of the control lane. The control room carries them as opaque frames; this is their
// meaning, their encoding and their validation.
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
// Send it: the message that a receive has matched, or that part, which has not come whole.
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
// From the chair: how do things look from there, and what was called in that round?
struct Ask {
  Seq about;
  ContributorSet owing;      // for these all others wait, …
  bool silent = false;       // … who do not answer
  ContributorSet missing{};  // fault/protocol/eviction.hpp
};
// The answer; or unasked, to make the chair ask.
struct Status {
  ContributorSet in;             // by the sender's roster
  Seq entered;                   // the newest round
  Seq stuck;                     // the oldest one that the sender is in; 0: it is in none
  Duration waited{};             // for so long nothing has come in its rounds
  bool starts = false;           // that round is one of the first of its kind, which may take long
  Seq about;                     // 0: it has not come to the round that was asked about
  RoundShape shape;              // … else what it called there
  ContributorSet contributions;  // whose words it lacks there …
  ContributorSet results;        // … and whose results
  ContributorSet slow;     // these alone it has waited for most of the time, and for a patience
  ContributorSet quiet;    // nothing at all has come from these for long …
  ContributorSet damaged;  // … or it was damaged, again and again
  ContributorSet hears;    // from these a sign of life has come lately
  ContributorSet lost;     // no connection
  ContributorSet ended;    // their processes have ended, for certain
  ContributorSet told;     // these have got it unasked, and have not asked since
  bool declines = false;   // it says nothing but that its sender lives, and answers a lower chair
  bool patient = false;    // the sender still accepts the wait for a rank that is busy
  bool excused = false;    // the sender evaluates or saves, and asks to be waited for
};
// These are out. Whoever hears it for the first time tells everybody. Also the answer to LEAVE.
struct Out {
  ContributorSet ranks;
  Reason why = Reason::none;
  std::optional<RoundShape> instead{};  // schema: what most others have …
  std::optional<RoundShape> against{};  // … or one half, and this the other one: then all are out
};
// The sender's word on the next view (fault/membership/view_change.hpp).
struct Next {
  Rank coordinator;                // from whom alone it takes the view …
  std::uint64_t reached = 0;       // … and passes no boundary after this one before …
  std::optional<NextView> view{};  // … or the view, if it has it
  bool operator==(const Next&) const = default;
};
// From rank 0 of a group on one host: where the memory for huddles is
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
