// The data messages that the ranks of a group exchange.
#pragma once

#include <optional>

#include "core/control_message.hpp"
#include "fault/report.hpp"

namespace papilio::fault::protocol {

using msg::Ask, msg::Out, msg::Quit, msg::Status, msg::Want;

// A result: who made it, whose data is in it, the sum of their weights, and whose data was left out
// because of a NaN or an infinity.
struct Made {
  Rank by;
  ContributorSet from;
  double weight = 0;
  ContributorSet dropped{};

  // Whether no rank has replaced the chunk's owner. A validator forwards what a miner owns.
  bool isOriginal(Rank owner, const ContributorSet& miners) const {
    return by == owner || (miners.contains(owner) && from.contains(owner));
  }
};

// Which part of the route to the reducer a contribution is on (relays.hpp).
enum class Leg : std::uint8_t { direct, to_relay, from_relay };

// A rank's message to a chunk's reducer. It carries the rank's data, or the result if the rank
// already has one, or neither.
struct Contribution {
  Seq seq;
  ChunkIndex chunk;
  RoundShape shape;
  bool data = false;
  ContributorSet share;  // whose data it is, or would be if the receiver did not have it already
  std::optional<Made> result;
  Seq open;  // the oldest round that the sender is not through with
  bool bans_reducer = false;
  Leg leg = Leg::direct;
};
// A chunk's result, from its reducer or from the receiver's relay.
struct Result {
  Seq seq;
  ChunkIndex chunk;
  Made made;
  Seq open;  // the oldest round that somebody is not through with
};

}  // namespace papilio::fault::protocol
