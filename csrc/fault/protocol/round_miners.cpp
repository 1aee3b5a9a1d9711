// The miners of a round. They give data to validators and take results from them, and nothing else.
#include <algorithm>

#include "fault/mutant.hpp"
#include "fault/protocol/round.hpp"

namespace papilio::fault::protocol {

// Only the root receives a rooted gather, so a miner cannot give two ranks different pieces there.
bool Round::onlyGives(Rank rank) const {
  return members_.isMiner(rank) && shape_.kind != OpKind::gather;
}

bool Round::gives(Rank rank, ChunkIndex index) const {
  return sums() || rank == (onlyGives(rank) ? layout_.owner(index) : reducerOf(index));
}

bool Round::accepts(Rank from, const Contribution& contribution) const {
  if (onlyGives(members_.me())) return false;
  if (!members_.isMiner(from) || from == members_.me()) return true;
  if (contribution.result) return onlyGives(from);
  return contribution.data == (onlyGives(from) && gives(from, contribution.chunk));
}

// Returns who supplies a chunk of a broadcast or gather that belongs to a miner.
ContributorSet Round::sourceOf(ChunkIndex index) const {
  const ContributorSet present = chunks_[index.value].inbox.data & members_.in();
  const Rank owner = layout_.owner(index);
  return present & only(present.contains(owner) ? owner : members_.me());
}

// No data reaches a miner before it has entered the round, so it would not notice that one began.
void Round::summonMiners(Effects& out) const {
  if (shape_.kind != OpKind::allgather || members_.isMiner(members_.me()) || chunks_.empty())
    return;
  const Inbox& own = chunks_[layout_.shardChunks(members_.me()).first].inbox;
  ((members_.miners() & members_.in()) - own.said).forEach([&](Rank miner) {
    out.emplace_back(effect::SendControl{miner, Want{seq_, Want::kNoChunk, shape_}});
  });
}

void Round::hearClaim(Rank from, ChunkIndex index, const Made& made, Effects& out) {
  Chunk& chunk = chunks_[index.value];
  chunk.inbox.said.insert(from);
  chunk.served.insert(from);
  if (!PAPILIO_MUTANT(miners_with_lost_results_go)) claims_[index][from] = made.from;
  close(index, out);
}

bool Round::claimed(ChunkIndex index) const {
  const auto it = claims_.find(index);
  return it != claims_.end() && std::ranges::any_of(it->second, [&](const auto& claim) {
           return members_.in().contains(claim.first);
         });
}

ContributorSet Round::diverged() const {
  ContributorSet out;
  for (const auto& [index, claims] : claims_) {
    const Chunk& chunk = chunks_[index.value];
    const bool lost = chunk.state == State::open && entered_ && !suspended_ &&
                      reducerOf(index) == members_.me() && missing(index).empty();
    for (const auto& [miner, contributors] : claims) {
      if (lost || (chunk.state == State::kept && chunk.made.from != contributors))
        out.insert(miner);
    }
  }
  return out;
}

}  // namespace papilio::fault::protocol
