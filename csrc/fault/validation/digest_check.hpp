// Did everybody get the same bytes from a reducer? Checksums tell what was damaged on the way, not
// what was sent to one rank and not to another, by a fault of memory or of software. So in each
// round one reducer is watched: every rank remembers a digest of what it got from it, and says it
// in its contributions some rounds later. Pure bookkeeping; whoever is told compares.
#pragma once

#include <array>
#include <cstdint>
#include <optional>

#include "core/ids.hpp"
#include "core/layout.hpp"

namespace papilio::fault {

class DigestCheck {
 public:
  // Rounds between getting and saying: more than are in flight together.
  static constexpr std::uint64_t kBehind = 16;

  // Whose results of that round are watched. With a tensor of one chunk nobody else has any.
  static Rank watched(const Layout& layout, Seq seq);

  // The round is over here. `digest`: of the checksums of what came from that reducer itself; 0:
  // not all of it did, or nothing has checksums.
  void record(Seq seq, Rank reducer, std::uint16_t digest) {
    entries_[seq.value % entries_.size()] = {seq, reducer, digest};
  }
  // What to say in a contribution to `seq`; 0: nothing.
  std::uint16_t says(Seq seq) const {
    const Entry* entry = before(seq);
    return entry == nullptr ? std::uint16_t{0} : entry->digest;
  }

  struct Contradiction {
    Rank reducer;
    Seq seq;  // the round whose results differ
  };
  // What another rank said in its contribution to `seq`.
  std::optional<Contradiction> compare(Seq seq, std::uint16_t digest) const {
    const Entry* entry = before(seq);
    if (digest == 0 || entry == nullptr || entry->digest == 0 || entry->digest == digest) {
      return std::nullopt;
    }
    return Contradiction{entry->reducer, entry->seq};
  }

 private:
  struct Entry {
    Seq seq;
    Rank reducer;
    std::uint16_t digest = 0;
  };
  const Entry* before(Seq seq) const {
    if (seq.value <= kBehind) return nullptr;
    const Entry& entry = entries_[(seq.value - kBehind) % entries_.size()];
    return entry.seq.value == seq.value - kBehind ? &entry : nullptr;
  }

  // Others may be some rounds ahead of this rank, or behind it.
  std::array<Entry, 4 * kBehind> entries_;
};

}  // namespace papilio::fault
