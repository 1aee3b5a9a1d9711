#include "fault/roster/round.hpp"
#include "fault/mutant.hpp"

namespace papilio::fault::roster {

Round::Round(const Roster& roster, const Ground& ground, Seq seq, const RoundShape& shape,
             SchemaHash schema, std::pmr::memory_resource* memory)
    : roster_(roster),
      seq_(seq),
      shape_(shape),
      schema_(schema),
      layout_(Layout::of(shape, ground.size, seq, ground.absent, ground.near)),
      parts_(layout_.chunkCount(), memory) {}

// This rank.

void Round::enter(Shares shares, Effects& out) {
  entered_ = true;
  shares_ = std::move(shares);
  beginPass(out);
}

void Round::beginPass(Effects& out) {
  const auto speak = [&](ChunkIndex index) {
    if (speaks(roster_.me(), index)) say(index, out);
  };
  each([&](ChunkIndex index) { left_ += speaks(roster_.me(), index) ? 1 : 0; }, pass_);
  each(speak, pass_);
}

bool Round::conclude(Effects& out) {
  if (shape_.kind != OpKind::broadcast || PAPILIO_MUTANT(a_broadcast_is_whole)) return true;
  ContributorSet from;
  each([&](ChunkIndex index) { from = from | made(index).from; }, pass_);
  if (from.count() <= 1) return true;
  pass_ += layout_.chunkCount();
  parts_.resize(std::max<std::size_t>(parts_.size(), pass_ + layout_.chunkCount()));
  beginPass(out);
  return false;
}

const Made* Round::applied(ChunkIndex chunk) const {
  const Part& part = parts_[pass_ + chunk.value];
  const bool withheld = shape_.kind == OpKind::broadcast && (!over() || gave_up_);
  return part.here && !withheld ? &part.made : nullptr;
}

// No maker waits for its word from now on, so another result may come to replace one that it has
// taken: it passes none on.
void Round::quitHere(Effects& out) {
  gave_up_ = true;
  quit_.insert(roster_.me());
  left_ = 0;
  each([&](ChunkIndex index) {
    Part& part = parts_[index.value];
    part.data.erase(roster_.me());
    const bool taken = part.state == State::kept && part.maker != roster_.me() && part.has.empty();
    if (!taken || part.released) return;
    part.state = State::open;
    out.emplace_back(effect::Release{seq_, index});
  });
}

void Round::say(ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  part.maker = makerOf(index);
  const bool kept = part.state == State::kept;
  if (part.maker != roster_.me()) {
    if (!gave_up_) out.emplace_back(effect::SendWord{part.maker, seq_, index, kept});
  } else if (kept) {
    part.served = part.has;  // what was sent for the maker before was not taken, perhaps
    keep(index, part.made, out);
  } else {
    hear(roster_.me(), word(index), out);
  }
}

Word Round::word(ChunkIndex index) const {
  const Part& part = parts_[index.value];
  const Rank me = roster_.me();
  Word out{seq_, index, shape_, false, {}, {}, {}, roster_.muted().contains(part.maker)};
  if (part.state == State::kept && !PAPILIO_MUTANT(who_has_a_result_says_so)) {
    out.result = part.made;
  } else if (!gave_up_ && (sums() || makerOf(index) == roster_.me())) {
    out.share.insert(me);
    if (!shares_.empty()) out.share = shares_[index.value];
    out.data = !out.share.empty() && (part.speaks || leader(out.share, me) == me);
  }
  return out;
}

void Round::markAnswered(Part& part) {
  if (part.here || left_ == 0) return;
  part.here = true;
  --left_;
}

// Hosts that have summed before.

Rank Round::leader(const ContributorSet& share, Rank otherwise) const {
  return lowest((share & roster_.in()) - quit_, otherwise);
}

Rank Round::leader(ChunkIndex part) const {
  return shares_.empty() ? roster_.me() : leader(shares_[part.value], roster_.me());
}

ContributorSet Round::followers(ChunkIndex part) const {
  ContributorSet out;
  if (shares_.empty() || leader(part) != roster_.me()) return out;
  out = shares_[part.value] & roster_.in();
  out.erase(parts_[part.value].maker);
  out.erase(roster_.me());
  return out;
}

// Who gets the result from the one that speaks for its host, when that one gets it.
ContributorSet Round::led(const Part& part) const {
  ContributorSet out;
  for (const auto& [rank, share] : part.shares) {
    const Rank by = leader(share, rank);
    const auto theirs =
        part.shares.find(by);  // where the sum of a host has failed, they may differ
    const bool speaks = theirs != part.shares.end() && theirs->second.contains(rank);
    if (by != rank && speaks && !part.data.contains(rank) && !part.has.contains(by)) {
      out.insert(rank);
    }
  }
  return out;
}

// A reducer that all other contributors have banned leaves its own data out, so a ban holds in the
// banned rank's shard even if that rank's program never calls ban().
ContributorSet Round::banned(const Part& part) const {
  if (part.banning.empty()) return roster_.muted();
  const ContributorSet with_me = roster_.muted() | only(roster_.me());
  const ContributorSet others = (part.said & roster_.in()) - with_me;
  return !others.empty() && (others - part.banning).empty() ? with_me : roster_.muted();
}

// Whose data goes in. While they do not know alike who is out, two may give the same of one host.
ContributorSet Round::givers(const Part& part) const {
  ContributorSet out;
  ContributorSet given;
  const ContributorSet data = part.data & roster_.in();
  const ContributorSet muted = banned(part);
  ContributorSet count = data - muted;
  for (const auto& [rank, share] : part.shares) {  // it brings the data of others too
    if (data.contains(rank) && !(share - muted).empty()) count.insert(rank);
  }
  const ContributorSet chosen = count.empty() ? data : count;
  const auto add = [&](Rank rank, const ContributorSet& share) {
    if (!chosen.contains(rank) || !(given & share).empty()) return;
    out.insert(rank);
    given = given | share;
  };
  for (const auto& [rank, share] : part.shares) add(rank, share);
  (chosen - out).forEach([&](Rank rank) {
    if (!part.shares.contains(rank)) add(rank, only(rank));
  });
  return out;
}

// What this rank makes.

ContributorSet Round::speakers(ChunkIndex part) const {
  if (shape_.kind != OpKind::gather) return roster_.in();
  return (only(Rank{shape_.root}) | only(layout_.owner(part))) & roster_.in();
}

// Who has to speak before it is made: all, and who gives the data that theirs is in.
ContributorSet Round::missing(ChunkIndex index) const {
  const Part& part = parts_[index.value];
  if (PAPILIO_MUTANT(all_speak_first)) return {};
  auto out = speakers(index) - part.said;
  for (const auto& [rank, share] : part.shares) {
    const Rank gives = leader(share, rank);
    const bool nothing = part.said.contains(gives) && !part.shares.contains(gives);
    if (roster_.in().contains(rank) && !part.data.contains(gives) && !nothing) out.insert(gives);
  }
  return out - quit_;
}

// All have spoken, but the sum of a host has failed at the one that was to give it. Another one
// that has it is asked. True: that has to come first.
bool Round::askOthers(ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  ContributorSet able, asked;
  for (const auto& [rank, share] : part.shares) able.insert(rank);
  for (const auto& [rank, share] : part.shares) {
    const bool given = part.data.contains(leader(share, rank)) || part.data.contains(rank);
    if (!given && (roster_.in() - quit_).contains(rank) && leader(share & able, rank) == rank) {
      asked.insert(rank);
    }
  }
  part.said = part.said - asked;
  asked.forEach([&](Rank rank) {
    if (rank == roster_.me()) {
      part.speaks = true;
      hear(rank, word(index), out);
    } else {
      out.emplace_back(effect::SendControl{rank, Want{seq_, index, shape_}});
    }
  });
  return !asked.empty();
}

void Round::close(ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  if (part.state != State::open || suspended_ || !entered_) return;
  if (makerOf(index) != roster_.me() || !missing(index).empty()) return;
  if (!part.shares.empty() && askOthers(index, out)) return;
  const ContributorSet from = givers(part);
  if (from.empty()) {  // all have quit, or the sum of the only host has failed
    hopeless_ = !(part.said - quit_).empty();
    return;
  }
  part.state = State::reducing;
  out.emplace_back(effect::Reduce{seq_, index, from});
}

void Round::onReduced(ChunkIndex index, const Made& made, Effects& out) {
  keep(index, made, out);
  release(index, out);
}

// Who gives data to a part has the results of those that lie a window before it in the shard (core/
// credit_queue.hpp). All have given theirs to this one, so nobody will ask for that result. Of one
// that stands in for the owner that holds if the two parts have always had the same maker.
void Round::release(ChunkIndex index, Effects& out) {
  const ChunkIndex before{index.value - kCredits};
  if (index.value < kCredits) return;
  const Rank owner = layout_.owner(index);
  const Rank by = parts_[index.value].made.by;
  Part& part = parts_[before.value];
  if (layout_.owner(before) != owner || part.made.by != by || !part.here || part.released) return;
  if (by != owner && layout_.succession(before) != layout_.succession(index)) return;
  part.released = true;
  out.emplace_back(effect::Release{seq_, before});
}

void Round::keep(ChunkIndex index, const Made& made, Effects& out) {
  Part& part = parts_[index.value];
  part.state = State::kept;
  part.made = made;
  if (entered_ && has(index) && !part.here && speaks(roster_.me(), index) && left_ != 0) {
    if (takes(roster_.me())) out.emplace_back(effect::Apply{seq_, index});
    markAnswered(part);
  }
  if (makerOf(index) != roster_.me()) return;
  part.made.by = roster_.me();
  part.served.insert(roster_.me());
  serve(index, (part.said - led(part)) | followers(index), out);
}

void Round::serve(ChunkIndex index, const ContributorSet& ranks, Effects& out) {
  if (!entered_) return;  // it will, if this is its model
  Part& part = parts_[index.value];
  const auto to = (ranks & roster_.in()) - part.served - quit_;
  part.served = part.served | to;
  to.forEach([&](Rank rank) { out.emplace_back(effect::SendAnswer{rank, seq_, index}); });
}

bool Round::wants(Rank from, const Word& word) const {
  if (word.part.value >= parts_.size()) return word.part.value < layout_.chunkLimit();
  const Part& part = parts_[word.part.value];
  if (part.state != State::open) return false;
  return word.result || (word.data && !part.data.contains(from));
}

void Round::hear(Rank from, const Word& word, Effects& out) {
  if (word.part.value >= parts_.size()) parts_.resize(word.part.value + 1);
  Part& part = parts_[word.part.value];
  if (part.released) return;  // said twice: it has the result since
  part.said.insert(from);
  if (word.result) {
    part.has.insert(from);
    part.served.insert(from);
    part.shares.erase(from);
    const bool makes = part.state == State::kept && makerOf(word.part) == roster_.me();
    if (part.state == State::open) return keep(word.part, *word.result, out);
    if (makes) return keep(word.part, part.made, out);  // it hands on nothing any more
    return close(word.part, out);
  }
  if (part.state == State::kept) {
    part.served.erase(from);                         // what may have been sent was not taken
    if (makerOf(word.part) != roster_.me()) return;  // soon, by its word
    return serve(word.part, only(from), out);
  }
  if (word.data) part.data.insert(from);
  if (word.bans_reducer) part.banning.insert(from);
  if (!word.share.empty() && word.share != only(from)) part.shares[from] = word.share;
  close(word.part, out);
}

void Round::reopen(ChunkIndex index, const ContributorSet& damaged) {
  Part& part = parts_[index.value];
  part.state = State::open;
  part.said = part.said - damaged;
  part.data = part.data - damaged;
}

void Round::again(Rank to, ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  if (part.released) return;  // it had been sent twice
  if (entered_ && part.maker == to) {
    part.speaks = true;  // what has no data can not have come damaged
    out.emplace_back(effect::SendWord{to, seq_, index, part.state == State::kept});
  } else if (part.state == State::kept) {
    out.emplace_back(effect::SendAnswer{to, seq_, index});
  }
}

// What others make.

bool Round::wants(Rank from, const Answer& answer) const {
  const Part& part = parts_[answer.part.value];
  const bool mine = entered_ && left_ != 0 && !part.here;
  if (PAPILIO_MUTANT(answers_of_old_makers_are_refused)) return mine;
  return mine && part.maker == answer.made.by &&
         (from == part.maker || from == leader(answer.part));
}

void Round::take(const Answer& answer, Effects& out) {
  Part& part = parts_[answer.part.value];
  markAnswered(part);
  part.state = State::kept;
  part.made = answer.made;
  serve(answer.part, followers(answer.part), out);
  release(answer.part, out);
}

// What changes.

void Round::quit(Rank rank, Effects& out) {
  quit_.insert(rank);
  shrink(rank, out);
}

// Who had given that rank its word, or its data, speaks again.
void Round::shrink(Rank rank, Effects& out) {
  each([&](ChunkIndex index) {
    const Part& part = parts_[index.value];
    if (part.released) return;
    const bool led = !part.here && !shares_.empty() && shares_[index.value].contains(rank);
    const bool moved = makerOf(index) != part.maker;
    if (entered_ && speaks(roster_.me(), index) && (moved || (led && rank < roster_.me()))) {
      say(index, out);
    } else if (part.state == State::kept) {  // to those that were to get it from that rank
      const bool makes = part.maker == roster_.me();
      makes ? keep(index, part.made, out) : serve(index, followers(index), out);
    } else {
      close(index, out);
    }
  });
}

void Round::suspend(bool on, Effects& out) {
  suspended_ = on;
  if (!on) each([&](ChunkIndex index) { close(index, out); });
}

std::uint64_t Round::keptBytes() const {
  std::uint64_t out = 0;
  for (std::uint32_t p = 0; p < parts_.size(); ++p) {
    if (parts_[p].state == State::kept && !parts_[p].released)
      out += layout_.payload(ChunkIndex{p});
  }
  return out;
}

ContributorSet Round::lacksWords() const {
  for (std::uint32_t p = 0; has(ChunkIndex{p}); ++p) {
    if (parts_[p].state == State::open && makerOf(ChunkIndex{p}) == roster_.me()) {
      return missing(ChunkIndex{p});
    }
  }
  return {};
}

ContributorSet Round::lacksResults(bool directly) const {
  ContributorSet out;
  each([&](ChunkIndex index) {
    const Part& part = parts_[index.value];
    const bool waits = speaks(roster_.me(), index) && !part.here;
    const bool comes = !directly || leader(index) == roster_.me();
    if (waits && comes && part.maker != roster_.me()) out.insert(part.maker);
  });
  return out;
}

}  // namespace papilio::fault::roster
