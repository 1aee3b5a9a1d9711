// How a group on the internet divides an all-reduce, given the rates of its members' connections.
// docs/adr/0043-shares-and-pacing.md has the derivation.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <vector>

#include "core/ids.hpp"
#include "core/time.hpp"

namespace papilio {

struct MemberRate {
  bool present = false;
  bool direct = true;           // its traffic as a reducer would not depend on forwarders
  double bytes_per_second = 0;  // the lower of its two directions; 0 if it is unknown
  bool miner = false;           // it gets no share
};

struct LinkPlan {
  static constexpr std::uint32_t kWhole = 1 << 16;

  std::vector<std::uint32_t> ends;  // of each rank's share of a tensor; the last one is kWhole
  std::uint32_t chunk_bytes = 0;
  double seconds_per_byte = 0;  // the expected duration of an all-reduce
  Duration round_trip{};        // the longest one
  bool paced = false;

  std::uint32_t start(Rank rank) const { return rank.value == 0 ? 0 : ends[rank.value - 1]; }
  double share(Rank rank) const {
    return static_cast<double>(ends[rank.value] - start(rank)) / kWhole;
  }
  // The rank whose share contains `position`, which is below kWhole.
  Rank ownerAt(std::uint64_t position) const;
  // The bytes per second that one of the two sends to the other; 0 means no limit.
  double pace(Rank a, Rank b) const;
};

// At least one member must be present. Equal inputs give equal plans on all processors.
LinkPlan makePlan(std::span<const MemberRate> measured, Duration round_trip);

// The plans of one group. They stay in place, because layouts refer to them.
class LinkPlans {
 public:
  void add(Seq from, const LinkPlan& plan) { plans_.emplace(from, plan); }
  const LinkPlan* at(Seq seq) const {  // null if there is none for that collective
    const auto later = plans_.upper_bound(seq);
    return later == plans_.begin() ? nullptr : &std::prev(later)->second;
  }

 private:
  std::map<Seq, LinkPlan> plans_;
};

}  // namespace papilio
