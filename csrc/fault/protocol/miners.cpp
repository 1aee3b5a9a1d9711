// What a group with roles adds to the machine. Nothing that a miner says may change a result, or
// evict any rank but that miner.
#include <algorithm>

#include "fault/protocol/machine.hpp"

namespace papilio::fault::protocol {

// As a validator.

// Miners count in no majority, so their eviction needs no coordinator.
void Machine::expel(Time now, const ContributorSet& ranks, Reason why) {
  const Out news{ranks & members_.in(), why};
  if (out() || members_.isMiner(members_.me()) || news.ranks.empty()) return;
  toOthers(news);
  remove(now, news);
}

void Machine::expelDiverged(Time now) {
  ContributorSet ranks;
  for (const auto& [key, round] : rounds_) ranks = ranks | round.diverged();
  expel(now, ranks, Reason::diverged);
}

void Machine::controlFromMiner(Time now, Rank from, const ControlBody& body) {
  if (const auto* news = std::get_if<Out>(&body)) {
    // It may be the only rank that has heard of its eviction.
    return expel(now, news->ranks & only(from), news->why);
  }
  if (const auto* want = std::get_if<Want>(&body)) return on(now, from, *want);
  if (const auto* quit = std::get_if<Quit>(&body)) return on(now, from, *quit);
  const auto* said = std::get_if<Status>(&body);
  if (said == nullptr || members_.isMiner(members_.me())) return;
  Status own = *said;
  own.told = own.told & only(members_.me());
  own.hears = own.ended = {};
  own.declines = own.excused = false;
  own.waited = std::clamp<Duration>(own.waited, {}, kLinkPatience * settings_.patience);
  on(now, from, own);
}

// As a miner.

// Every validator has been asked to coordinate, and none has answered.
void Machine::missValidators(Time now) {
  ContributorSet ended;
  bool connected = false;
  members_.validators().forEach([&](Rank rank) {
    Peer& peer = peers_[rank.value];
    if (peer.reach == Reach::ended) ended.insert(rank);
    if (peer.reach == Reach::told) peer.reach = Reach::well;
    connected = connected || !peer.lost();
  });
  if (ended == members_.validators()) return remove(now, {ended, Reason::dead});
  alone_since_ = std::min(alone_since_, now);
  const Time limit = std::max(alone_since_, moved_) + kLinkPatience * settings_.patience;
  if (now < limit || (connected && !settings_.returns)) return;
  const Out news{only(members_.me()), Reason::unreachable};
  toOthers(news);
  remove(now, news);
}

// It counts as an eviction, because the validators may have continued in another view.
RoundError Machine::withoutValidators() const {
  const ContributorSet members = ContributorSet::firstN(members_.size()) - settings_.ground.absent;
  return {ErrorKind::evicted, members - members_.miners(), Reason::left,
          "no validator takes part any more, and miners cannot continue without one; ask the "
          "job's owner to start a validator"};
}

}  // namespace papilio::fault::protocol
