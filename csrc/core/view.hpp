// The membership that follows a view: who is in it, who is new, and where it begins.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "core/bytes.hpp"
#include "core/contributor_set.hpp"
#include "core/ids.hpp"

namespace papilio {

// A process that takes a slot. Its record (host:port and process id) is also its incarnation: no
// two processes have the same.
struct Joiner {
  Rank rank;
  std::string record;
  bool operator==(const Joiner&) const = default;
};

// Processes that can train only together. A view admits all of them or none.
using Party = std::vector<Joiner>;

// Limits of a decided view: it must fit one control message.
inline constexpr std::size_t kMaxJoiners = kMaxRanks - 1;
inline constexpr std::size_t kMaxRecordBytes = 120;

struct NextView {
  // The view begins when its members reach their boundary with this number (the end of a training
  // step, counted from 1 in the life of the group).
  std::uint64_t step = 0;
  ContributorSet members;       // the joiners' slots included
  std::vector<Joiner> joiners;  // ascending by rank
  bool operator==(const NextView&) const = default;
};

// Does that member go on? A joiner's slot is not that of the process which had it before.
bool stays(const NextView& view, Rank member);

// What a boundary says (fault/membership/view_change.hpp).
struct Boundary {
  enum class Kind : std::uint8_t {
    pass,       // go on in this view
    install,    // `next` begins here
    expelled,   // `next` went on without this rank
    undecided,  // no agreement with `silent` in time
    ended,      // the group was aborted or destroyed
  };
  Kind kind = Kind::pass;
  NextView next;
  ContributorSet silent;
};

void writeView(ByteWriter& writer, const NextView& view);
// Sets the reader's error for anything that writeView() can not have made.
NextView readView(ByteReader& reader);
// "from step 7 members {0,1,3}, new: 3", for traces and logs.
std::string describe(const NextView& view);

}  // namespace papilio
