// The miners of a round. They give data to validators and take results from them, and nothing else.
#include <algorithm>

#include "fault/mutant.hpp"
#include "fault/roster/round.hpp"

namespace papilio::fault::roster {

// Only the root receives a rooted gather, so a miner cannot give two ranks different pieces there.
bool Round::onlyGives(Rank rank) const {
  return roster_.isMiner(rank) && shape_.kind != OpKind::gather;
}

bool Round::gives(Rank rank, ChunkIndex index) const {
  return sums() || rank == (onlyGives(rank) ? layout_.owner(index) : makerOf(index));
}

bool Round::accepts(Rank from, const Word& word) const {
  if (onlyGives(roster_.me())) return false;
  if (!roster_.isMiner(from) || from == roster_.me()) return true;
  if (word.result) return onlyGives(from);
  return word.data == (onlyGives(from) && gives(from, word.part));
}

// Returns who supplies a chunk of a broadcast or gather that belongs to a miner.
ContributorSet Round::sourceOf(ChunkIndex index) const {
  const ContributorSet present = parts_[index.value].inbox.data & roster_.in();
  const Rank owner = layout_.owner(index);
  return present & only(present.contains(owner) ? owner : roster_.me());
}

// No data reaches a miner before it has entered the round, so it would not notice that one began.
void Round::summonMiners(Effects& out) const {
  if (shape_.kind != OpKind::allgather || roster_.isMiner(roster_.me()) || parts_.empty()) return;
  const Inbox& own = parts_[layout_.shardChunks(roster_.me()).first].inbox;
  ((roster_.miners() & roster_.in()) - own.said).forEach([&](Rank miner) {
    out.emplace_back(effect::SendControl{miner, Want{seq_, Want::kNoPart, shape_}});
  });
}

void Round::hearClaim(Rank from, ChunkIndex index, const Made& made, Effects& out) {
  Part& part = parts_[index.value];
  part.inbox.said.insert(from);
  part.served.insert(from);
  if (!PAPILIO_MUTANT(miners_with_lost_results_go)) claims_[index][from] = made.from;
  close(index, out);
}

bool Round::claimed(ChunkIndex index) const {
  const auto it = claims_.find(index);
  return it != claims_.end() && std::ranges::any_of(it->second, [&](const auto& claim) {
           return roster_.in().contains(claim.first);
         });
}

ContributorSet Round::diverged() const {
  ContributorSet out;
  for (const auto& [index, claims] : claims_) {
    const Part& part = parts_[index.value];
    const bool lost = part.state == State::open && entered_ && !suspended_ &&
                      makerOf(index) == roster_.me() && missing(index).empty();
    for (const auto& [miner, contributors] : claims) {
      if (lost || (part.state == State::kept && part.made.from != contributors)) out.insert(miner);
    }
  }
  return out;
}

}  // namespace papilio::fault::roster
