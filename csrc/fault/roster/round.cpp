#include "fault/roster/round.hpp"
#include "core/selector.hpp"
#include "fault/mutant.hpp"

namespace papilio::fault::roster {

Round::Round(const Roster& roster, const Ground& ground, Seq seq, const RoundShape& shape,
             SchemaHash schema, std::pmr::memory_resource* memory)
    : roster_(roster),
      seq_(seq),
      shape_(shape),
      schema_(schema),
      layout_(Layout::of(shape, ground.size, seq, ground.absent | roster.miners(), ground.near,
                         ground.planAt(seq))),
      parts_(layout_.chunkCount(), memory),
      partials_(memory),
      hierarchical_(!roster.relays().empty() && usesRelays(shape)),
      credits_(creditsFor(ground.plans != nullptr)) {}

// This rank.

void Round::enter(Shares shares, Effects& out) {
  entered_ = true;
  shares_ = std::move(shares);
  if (!roster_.miners().empty()) summonMiners(out);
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
    part.inbox.data.erase(roster_.me());
    dropPartial(index, out);
    const bool taken = part.state == State::kept && part.maker != roster_.me() && part.has.empty();
    if (!taken || part.released) return;
    part.state = State::open;
    if (!part.forwarded) out.emplace_back(effect::Release{seq_, index});
  });
}

void Round::say(ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  part.maker = makerOf(index);
  part.via = hierarchical_ ? route(index) : part.maker;
  const bool kept = part.state == State::kept;
  if (part.maker != roster_.me()) {
    if (!gave_up_) out.emplace_back(effect::SendWord{part.maker, seq_, index, kept});
    if (relaying(index)) closePartial(index, out);
  } else if (onlyGives(roster_.me())) {  // no validator is left
    hopeless_ = hopeless_ || !kept;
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
  } else if (const Made* sum = partialSum(index)) {
    out.data = true;
    out.share = sum->from;
    out.leg = Leg::from_relay;
  } else if ((!gave_up_ || part.state == State::reducing) && gives(me, index)) {
    // A reduction that was decided before this rank gave up still contains its data.
    out.share.insert(me);
    if (!shares_.empty()) out.share = shares_[index.value];
    out.data =
        !out.share.empty() && (part.asked || part.via == me || !out.share.contains(part.via));
    if (part.via != part.maker) out.leg = Leg::to_relay;
  }
  return out;
}

void Round::markAnswered(Part& part) {
  if (part.here || left_ == 0) return;
  part.here = true;
  --left_;
}

// What this rank makes.

ContributorSet Round::speakers(ChunkIndex part) const {
  if (shape_.kind != OpKind::gather) return roster_.in();
  return (only(Rank{shape_.root}) | only(layout_.owner(part))) & roster_.in();
}

// Who has to speak before it is made.
ContributorSet Round::missing(ChunkIndex index) const {
  if (PAPILIO_MUTANT(all_speak_first)) return {};
  return speakers(index) - parts_[index.value].inbox.heard(roster_) - quit_;
}

// The host backend may have failed on this rank only. Returns true if another rank's copy of the
// host's sum has to arrive first.
bool Round::askForWithheld(ChunkIndex index, Inbox& inbox, const ContributorSet& covered,
                           Effects& out) {
  const auto rank = inbox.withholding(roster_.in() - quit_, covered);
  if (!rank) return false;
  inbox.remove(only(*rank));
  out.emplace_back(effect::SendControl{*rank, Want{seq_, index, shape_}});
  return true;
}

void Round::close(ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  if (part.state != State::open || suspended_ || !entered_) return;
  if (makerOf(index) != roster_.me() || !missing(index).empty()) return;
  if (onlyGives(roster_.me()) || claimed(index)) return;
  if (hierarchical_ && refuseBanned(index, out) && !missing(index).empty()) return;
  auto [from, covered] = part.inbox.select(roster_.in(), part.inbox.banned(roster_));
  if (!sums() && onlyGives(layout_.owner(index))) from = sourceOf(index);
  if (askForWithheld(index, part.inbox, covered, out)) return;
  if (from.empty()) {  // all have quit, or the sum of the only host has failed
    hopeless_ = !(part.inbox.said - quit_).empty();
    return;
  }
  part.state = State::reducing;
  out.emplace_back(effect::Reduce{seq_, index, from});
}

void Round::onReduced(ChunkIndex index, const Made& made, Effects& out) {
  if (isRelaySlot(index)) return onPartial(chunkOf(index), made, out);
  keep(index, made, out);
  release(index, out);
}

// Who gives data to a part has the results of those that lie a window before it in the shard (core/
// credit_queue.hpp). All have given theirs to this one, so nobody will ask for that result. Of one
// that stands in for the owner that holds if the two parts have always had the same maker.
void Round::release(ChunkIndex index, Effects& out) {
  const ChunkIndex before{index.value - credits_};
  if (index.value < credits_) return;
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
  dropPartial(index, out);
  if (entered_ && has(index) && !part.here && speaks(roster_.me(), index) && left_ != 0) {
    if (takes(roster_.me())) out.emplace_back(effect::Apply{seq_, index});
    markAnswered(part);
  }
  if (makerOf(index) != roster_.me()) return;
  part.made.by = roster_.me();
  part.served.insert(roster_.me());
  serve(index, part.inbox.said, out);
}

void Round::serve(ChunkIndex index, const ContributorSet& ranks, Effects& out) {
  if (!entered_) return;  // it will, if this is its model
  Part& part = parts_[index.value];
  const auto to = (ranks & roster_.in()) - part.served - quit_;
  part.served = part.served | to;
  to.forEach([&](Rank rank) { out.emplace_back(effect::SendAnswer{rank, seq_, index}); });
}

bool Round::wants(Rank from, const Word& word) const {
  if (!accepts(from, word)) return false;
  if (word.part.value >= parts_.size()) return word.part.value < layout_.chunkLimit();
  const Part& part = parts_[word.part.value];
  if (part.state != State::open) return false;
  if (word.leg == Leg::to_relay) {
    const auto it = partials_.find(word.part);
    return word.data && relaying(word.part) &&
           (it == partials_.end() ||
            (it->second.state == State::open && !it->second.inbox.data.contains(from)));
  }
  if (word.leg == Leg::from_relay && part.refused.contains(from)) return false;
  return word.result || (word.data && !part.inbox.data.contains(from));
}

void Round::hear(Rank from, const Word& word, Effects& out) {
  if (!accepts(from, word)) return;
  if (word.part.value >= parts_.size()) parts_.resize(word.part.value + 1);
  Part& part = parts_[word.part.value];
  if (part.released) return;  // said twice: it has the result since
  if (word.result && roster_.isMiner(from)) return hearClaim(from, word.part, *word.result, out);
  if (word.leg == Leg::to_relay) return collect(from, word, out);
  if (word.leg == Leg::from_relay && part.refused.contains(from)) return;
  part.inbox.said.insert(from);
  if (word.result) {
    part.has.insert(from);
    part.served.insert(from);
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
  if (part.state == State::open) part.inbox.add(from, word);
  close(word.part, out);
}

void Round::reopen(ChunkIndex index, const ContributorSet& damaged) {
  if (!isRelaySlot(index)) {
    parts_[index.value].state = State::open;
    parts_[index.value].inbox.remove(damaged);
  } else if (const auto it = partials_.find(chunkOf(index)); it != partials_.end()) {
    it->second.state = State::open;
    it->second.inbox.remove(damaged);
  }
}

void Round::again(Rank to, ChunkIndex index, Effects& out) {
  Part& part = parts_[index.value];
  if (part.released) return;  // it had been sent twice
  if (entered_ && (part.maker == to || (part.via == to && !part.here))) {
    part.asked = true;  // what has no data can not have come damaged
    out.emplace_back(effect::SendWord{part.maker, seq_, index, part.state == State::kept});
  } else if (part.state == State::kept) {
    out.emplace_back(effect::SendAnswer{to, seq_, index});
  }
}

// What others make.

bool Round::wants(Rank from, const Answer& answer) const {
  const Part& part = parts_[answer.part.value];
  const bool mine = entered_ && left_ != 0 && !part.here;
  if (PAPILIO_MUTANT(answers_of_old_makers_are_refused)) return mine;
  return mine && part.maker == answer.made.by && (from == part.maker || from == part.via);
}

void Round::take(const Answer& answer, Effects& out) {
  Part& part = parts_[answer.part.value];
  part.forwarded = partialSum(answer.part) != nullptr;
  dropPartial(answer.part, out);
  markAnswered(part);
  part.state = State::kept;
  part.made = answer.made;
  if (part.forwarded) serve(answer.part, localPeers(), out);
  release(answer.part, out);
}

// What changes.

void Round::quit(Rank rank, Effects& out) {
  quit_.insert(rank);
  shrink(out);
}

// A contribution is sent again if its reducer or its relay is gone.
void Round::shrink(Effects& out) {
  each([&](ChunkIndex index) {
    const Part& part = parts_[index.value];
    if (part.released) return;
    if (!relaying(index)) dropPartial(index, out);
    const bool moved = makerOf(index) != part.maker || (!part.here && route(index) != part.via);
    if (entered_ && speaks(roster_.me(), index) && moved) {
      say(index, out);
    } else if (part.state == State::kept) {
      if (part.maker == roster_.me()) keep(index, part.made, out);
    } else if (relaying(index)) {
      closePartial(index, out);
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
    const bool result = parts_[p].state == State::kept || parts_[p].forwarded;
    if ((result && !parts_[p].released) || partialSum(ChunkIndex{p}) != nullptr)
      out += layout_.payload(ChunkIndex{p});
  }
  return out;
}

ContributorSet Round::lacksWords(bool directly) const {
  for (ChunkIndex index{0}; has(index); ++index.value) {
    const Part& part = parts_[index.value];
    if (part.state != State::open || makerOf(index) != roster_.me()) continue;
    ContributorSet out;
    missing(index).forEach([&](Rank rank) {
      const Rank via = routeOf(rank, index);
      const bool relayed = via != roster_.me() && !(part.inbox.said | part.refused).contains(via);
      out.insert(directly && relayed ? via : rank);
    });
    return out;
  }
  return {};
}

ContributorSet Round::lacksResults(bool directly) const {
  ContributorSet out;
  each([&](ChunkIndex index) {
    const Part& part = parts_[index.value];
    const bool waits = speaks(roster_.me(), index) && !part.here;
    const bool comes = !directly || part.via == part.maker || part.via == roster_.me();
    if (waits && comes && part.maker != roster_.me()) out.insert(part.maker);
  });
  return out;
}

}  // namespace papilio::fault::roster
