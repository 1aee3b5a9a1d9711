// What a group may be told; the same names, defaults and ranges as papilio.Options.
#pragma once

#include <cstdint>
#include <string>

#include "core/codec.hpp"
#include "core/contributor_set.hpp"
#include "core/time.hpp"

namespace papilio::fault {

// Who is late is waited for (consistent), or left out after `patience` (bounded; the same where it
// can come back). strict: no partial result.
enum class Mode : std::uint8_t { bounded, strict, consistent };
enum class Fallback : std::uint8_t { local, zero };
// Who must agree on a new view: most of the members that are not known to be dead, or most of all.
enum class Quorum : std::uint8_t { live, majority };
enum class NonFinite : std::uint8_t { drop, propagate };

struct GroupOptions {
  Mode mode = Mode::consistent;
  // How long a rank waits before it says so, or goes on.
  Duration patience = 5s;
  Fallback fallback = Fallback::local;  // of a call that fails when parts of it have come
  // How often a rank may be left out for slowness within ten steps before it has to stay away, and
  // for how long at first (membership/admission.hpp).
  std::uint32_t slow_strikes = 3;
  Duration blacklist_base = 30s;
  // Fewer live members than this (self included): QuorumLost.
  std::uint32_t min_peers = 1;
  Quorum quorum = Quorum::live;
  // This rank's weight in the mean.
  float weight = 1.0F;
  // Hash of the user's fingerprint; 0 for none.
  std::uint64_t fingerprint = 0;
  NonFinite nonfinite = NonFinite::propagate;
  Codec codec = Codec::raw;
  bool payload_checksum = true;
  // Default timeout of a collective (c10d's group timeout).
  Duration timeout = std::chrono::minutes(30);
  // The members share a host and its memory (core/layout.hpp).
  bool near = false;
  // Large averages cross the network as one partial sum per host (protocol/relays.hpp).
  bool hierarchical = false;
  // Some links cross the internet, so the group follows a plan (core/link_plan.hpp).
  bool internet = false;
  // The members that only contribute. At least one member is not among them, and a group that has
  // any is neither `near` nor `hierarchical`.
  ContributorSet miners{};
};

}  // namespace papilio::fault
