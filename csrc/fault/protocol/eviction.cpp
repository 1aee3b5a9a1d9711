#include "fault/protocol/eviction.hpp"

#include <algorithm>
#include <set>
#include <tuple>

#include "fault/mutant.hpp"
#include "fault/vote.hpp"

namespace papilio::fault::protocol {

ContributorSet who(const Poll& poll) {
  ContributorSet out;
  for (const auto& [rank, status] : poll.of) out.insert(rank);
  return out & poll.members.in();
}

bool hasMate(const Poll& poll, Rank rank, const ContributorSet& mates) {
  const auto near = [&](Rank mate) { return poll.hosts[mate.value] == poll.hosts[rank.value]; };
  return !poll.hosts.empty() && std::ranges::any_of(mates.ranks(), near);
}

namespace {

// Otherwise, reducers may wait for a late rank, and all others for them, so no link is to blame.
bool allHaveCome(const Poll& poll, Seq seq) {
  return PAPILIO_MUTANT(links_are_judged_with_all_there) ||
         std::ranges::all_of(poll.of, [&](const auto& one) { return one.second.entered >= seq; });
}

std::map<Rank, RoundShape> callsAt(const Poll& poll, Seq seq) {
  std::map<Rank, RoundShape> out;
  for (const auto& [rank, status] : poll.of) {
    if (status.about == seq) out.emplace(rank, status.shape);
  }
  return out;
}

// Two can not both have bad memory.
ContributorSet damaging(const Poll& poll) {
  if (PAPILIO_MUTANT(who_damages_goes)) return {};
  ContributorSet once, twice;
  for (const auto& [rank, status] : poll.of) {
    twice = twice | (once & status.damaged);
    once = once | status.damaged;
  }
  return twice & poll.members.in();
}

// It lacks only what its relay forwards, and its credits come back with that.
bool isLed(const Status& status, Seq seq) {
  return status.stuck == seq && (status.contributions | status.results).empty();
}

// Of those for whom that rank waits in the round: what it lacks of these has left them, or can.
ContributorSet onTheWay(const Poll& poll, Seq seq, const Status& lacks) {
  ContributorSet out;
  if (lacks.stuck != seq) return out;
  ((lacks.contributions | lacks.results) & who(poll)).forEach([&](Rank rank) {
    const Status& other = poll.of.at(rank);
    const bool gave = lacks.contributions.contains(rank) && other.stuck == seq;
    const bool has_contributions = other.stuck != seq || other.contributions.empty();
    if (gave || (lacks.results.contains(rank) && has_contributions)) out.insert(rank);
  });
  return out;
}

// If no other link explains a standstill, these ranks do not get the results that their relays
// have.
ContributorSet cutOffFromRelay(const Poll& poll, Seq seq) {
  ContributorSet out;
  for (const auto& [rank, status] : poll.of) {
    if (seq == Seq{} || status.stuck != seq) continue;
    if (!isLed(status, seq) || !hasMate(poll, rank, who(poll) - only(rank))) return {};
    if (status.waited >= kLinkPatience * poll.patience) out.insert(rank);
  }
  return out & poll.members.in();
}

// If nothing passes between two live ranks, evicts the fewest ranks that cover all such pairs. In a
// tie, the reducer stays, because it has reached all other ranks.
ContributorSet atBadLinks(const Poll& poll, Seq seq) {
  const ContributorSet there = who(poll);
  // While anybody moves, one that was stopped say, others may lack only what it is about to give.
  const bool standstill =
      allHaveCome(poll, seq) && std::ranges::all_of(poll.of, [&](const auto& entry) {
        return entry.second.waited >= poll.patience ||
               PAPILIO_MUTANT(links_are_judged_at_a_standstill);
      });
  std::set<std::pair<Rank, Rank>> pairs;
  ContributorSet reducers;
  bool sure = false;  // of one of them. Then all count, also those that this round does not need
  for (const Rank a : there.ranks()) {
    const Status& lacks = poll.of.at(a);
    (lacks.lost & there).forEach([&](Rank b) {  // b may have answered, and ended since
      pairs.emplace(std::minmax(a, b));
      sure = sure || poll.of.at(b).lost.contains(a) || poll.lasting_losses.contains(a);
    });
    if (!standstill) continue;
    onTheWay(poll, seq, lacks).forEach([&](Rank b) {
      pairs.emplace(std::minmax(a, b));
      if (!PAPILIO_MUTANT(of_two_ends_the_reducer_stays))
        reducers.insert(lacks.contributions.contains(b) ? a : b);
      if (poll.recovering.contains(a) || poll.recovering.contains(b)) return;
      sure = sure || (lacks.waited >= kLinkPatience * poll.patience && lacks.quiet.contains(b));
    });
  }
  if (pairs.empty() && standstill) return cutOffFromRelay(poll, seq);
  ContributorSet out;
  while (sure && !pairs.empty()) {
    std::map<Rank, int> ends;
    for (const auto& [a, b] : pairs) {
      ++ends[a];
      ++ends[b];
    }
    const auto blame = [&](const auto& end) {
      return std::tuple{end.second, !reducers.contains(end.first), end.first};
    };
    const Rank worst = std::ranges::max_element(ends, {}, blame)->first;
    out.insert(worst);
    std::erase_if(pairs, [&](const auto& p) { return p.first == worst || p.second == worst; });
  }
  return out;
}

// Most have waited long in a round to which these have not come, by no other rank's fault.
ContributorSet late(const Poll& poll, Seq seq) {
  ContributorSet waiting, out;
  for (const auto& [rank, status] : poll.of) {
    if (status.stuck == seq && (status.starts || status.patient)) return {};
    if (status.stuck == seq && status.waited >= poll.patience) waiting.insert(rank);
    const bool elsewhere = status.stuck == Seq{} && status.waited >= poll.patience;
    if (elsewhere && status.entered < seq && !status.excused) out.insert(rank);
  }
  const ContributorSet& in = poll.members.in();
  waiting = waiting & in;
  const bool most = waiting.count() * 2 > in.count() || waiting == in - out ||
                    PAPILIO_MUTANT(lateness_takes_most);
  return most ? out & in : ContributorSet{};
}

// Most wait for nobody but these, for most of the time that the round takes, though something comes
// from them. Who waits itself passes the blame on. But behind a slow link all others look slow: not
// to one that waits for it, and not if what it has sent is slow to arrive.
ContributorSet holdingUp(const Poll& poll, Seq seq) {
  if (PAPILIO_MUTANT(trickling_is_slow) || !allHaveCome(poll, seq)) return {};
  if (poll.members.in().count() < 3) return {};  // slower than whom?
  ContributorSet trickling;
  for (const auto& [rank, status] : poll.of) {
    trickling = trickling | (status.slow & onTheWay(poll, seq, status));
  }
  if (PAPILIO_MUTANT(whose_data_trickles_keeps_the_blame)) trickling = {};
  std::map<Rank, std::uint32_t> votes;
  for (const auto& [rank, status] : poll.of) {
    if (status.stuck != seq) continue;
    if (status.starts) return {};
    ContributorSet blamed;
    (status.slow & who(poll)).forEach([&](Rank next) {
      ContributorSet others;
      (poll.of.at(next).slow & who(poll)).forEach([&](Rank other) {
        if (!poll.of.at(other).contributions.contains(next)) others.insert(other);
      });
      blamed = blamed | (others.empty() || trickling.contains(next) ? only(next) : others);
    });
    blamed.forEach([&](Rank each) { ++votes[each]; });
  }
  ContributorSet out;
  for (const auto& [rank, count] : votes) {
    const Status& its = poll.of.at(rank);
    if (its.excused) continue;
    if (isLed(its, seq) && !PAPILIO_MUTANT(waiting_for_a_relay_is_not_slow)) continue;
    // It may have waited itself until a moment ago, when the others had answered already.
    const bool through = its.stuck != seq && 5 * its.waited < poll.patience;
    if (through && !PAPILIO_MUTANT(who_is_just_through_is_not_slow)) continue;
    if (2 * count >= poll.members.in().count()) out.insert(rank);
  }
  return out & poll.members.in();
}

Out judgeEquals(const Poll& poll) {
  const ContributorSet& in = poll.members.in();
  const Seq seq = stuckAt(poll);
  const bool alike =
      std::ranges::all_of(poll.of, [&](const auto& entry) { return entry.second.in == in; });
  if (!alike) return {};  // a rank that has not heard of an eviction delays others
  if (seq == Seq{}) return {atBadLinks(poll, seq), Reason::unreachable};  // in a view change
  if (const auto wrong = outvoted(callsAt(poll, seq), in, poll.returned)) return *wrong;
  if (const auto bad = damaging(poll); !bad.empty()) return {bad, Reason::corrupt};
  if (const auto cut = atBadLinks(poll, seq); !cut.empty()) return {cut, Reason::unreachable};
  if (poll.returns) return {late(poll, seq) | holdingUp(poll, seq), Reason::slow};
  return {};
}

// Why that validator cannot continue with the miner, once all validators have come to the round.
// The miner's own status can gain it the time that a busy rank gets, and no more.
Reason complaint(const Poll& validators, const Status& validator, Rank miner, const Status& its,
                 Seq seq) {
  if (validator.damaged.contains(miner)) return Reason::corrupt;
  if (validator.stuck != seq || !(validator.contributions | validator.results).contains(miner)) {
    return Reason::none;
  }
  const Duration patience = validators.patience;
  const bool standstill = std::ranges::all_of(
      validators.of, [&](const auto& one) { return one.second.waited >= patience; });
  const bool overdue = standstill && validator.waited >= kLinkPatience * patience;
  const bool hurries = validators.returns && !validator.starts;
  if (its.stuck == Seq{} ? its.entered < seq : its.stuck < seq && its.waited < patience) {
    const bool late = overdue || (standstill && its.waited >= patience);
    return hurries && !validator.patient && late ? Reason::slow : Reason::none;
  }
  if (overdue) return Reason::unreachable;
  const bool trickles = its.stuck == seq && validator.slow.contains(miner);
  return hurries && trickles ? Reason::slow : Reason::none;
}

// The validators have no dispute among themselves. In one with a miner, the miner goes.
Out judgeMiners(const Poll& poll, const Poll& validators) {
  const Seq seq = stuckAt(poll);
  const bool all_there = seq != Seq{} && allHaveCome(validators, seq);
  const auto calls = callsAt(validators, seq);
  // A miner's reply may predate the results of a validator that has just arrived.
  const bool has_rested = std::ranges::all_of(
      validators.of, [&](const auto& entry) { return 2 * entry.second.waited >= poll.patience; });
  std::map<Reason, ContributorSet> found;
  (who(poll) & poll.members.miners()).forEach([&](Rank miner) {
    const Status& its = poll.of.at(miner);
    for (const auto& [rank, validator] : validators.of) {
      if (validator.lost.contains(miner)) found[Reason::unreachable].insert(miner);
      if (all_there) found[complaint(validators, validator, miner, its, seq)].insert(miner);
    }
    if (!all_there) return;
    if (its.about == seq && !calls.empty() && its.shape != calls.begin()->second) {
      found[Reason::schema].insert(miner);
    }
    const bool left_behind = its.stuck == seq && stuckAt(validators) == Seq{} && has_rested &&
                             its.waited >= kLinkPatience * poll.patience;
    if (left_behind) found[Reason::unreachable].insert(miner);
  });
  found.erase(Reason::none);
  if (found.contains(Reason::schema)) {
    return {found[Reason::schema], Reason::schema, calls.begin()->second};
  }
  return found.empty() ? Out{} : Out{found.begin()->second, found.begin()->first};
}

}  // namespace

Seq stuckAt(const Poll& poll) {
  Seq of_validators, of_miners;
  for (const auto& [rank, status] : poll.of) {
    if (status.stuck == Seq{} || !poll.members.in().contains(rank)) continue;
    Seq& oldest = poll.members.isMiner(rank) ? of_miners : of_validators;
    if (oldest == Seq{} || status.stuck < oldest) oldest = status.stuck;
  }
  return of_validators != Seq{} ? of_validators : of_miners;
}

ContributorSet owing(const Poll& poll) {
  if (!poll.silent.empty()) return poll.silent;
  const Seq seq = stuckAt(poll);
  ContributorSet out, late;
  for (const auto& [rank, status] : poll.of) {
    if (status.stuck == seq) out = out | status.contributions;
    if (status.entered < seq) late.insert(rank);
  }
  return (out & late).empty() ? out : late;  // relays wait for the late ranks of their hosts
}

ContributorSet missing(const Poll& poll) {
  const Seq seq = stuckAt(poll);
  ContributorSet out = poll.silent;
  for (const auto& [rank, status] : poll.of) {
    const bool elsewhere = status.stuck == Seq{} && 2 * status.waited >= poll.patience;
    if (elsewhere && status.entered < seq) out.insert(rank);
  }
  // Without a majority, the ranks that do not reply may follow another coordinator.
  const std::uint32_t all = poll.members.in().count();
  return 2 * who(poll).count() > all || all == 2 ? out : ContributorSet{};
}

Out unheard(const Poll& poll) {
  const ContributorSet& in = poll.members.in();
  for (const auto& [rank, status] : poll.of) {
    const auto ended = status.ended & in;
    if (!ended.empty()) return {ended, Reason::dead};
  }
  const ContributorSet silent = poll.silent & in;
  return {silent, silent == poll.ended ? Reason::dead : Reason::unreachable};
}

Out judge(const Poll& poll) {
  const ContributorSet& miners = poll.members.miners();
  if (miners.empty()) return judgeEquals(poll);
  LiveMembers members = poll.members;
  miners.forEach([&](Rank rank) { members.remove(rank, Reason::left); });
  Poll validators{members, poll.of, {}, {}, poll.patience, poll.returns, poll.hosts};
  validators.returned = poll.returned;
  validators.lasting_losses = poll.lasting_losses;
  validators.recovering = poll.recovering;
  std::erase_if(validators.of, [&](const auto& one) { return miners.contains(one.first); });
  for (auto& [rank, status] : validators.of) {
    if (status.in != poll.members.in()) return {};
    status.in = members.in();
    status.slow = status.slow & miners;  // miners could take turns to make a validator look slow
  }
  const Out decision = judgeEquals(validators);
  return decision.ranks.empty() ? judgeMiners(poll, validators) : decision;
}

bool mayGoOnWithout(const Poll& poll, const ContributorSet& ranks) {
  if (PAPILIO_MUTANT(the_larger_part_goes_on)) return true;
  const ContributorSet& miners = poll.members.miners();
  if ((ranks - poll.ended - miners).empty()) return true;  // nobody could do the same
  const ContributorSet there = who(poll) - ranks - miners;
  ContributorSet apart;
  const auto add = [&](Rank rank) {
    if (!miners.contains(rank) && !hasMate(poll, rank, there)) apart.insert(rank);
  };
  (ranks & poll.members.in()).forEach(add);
  for (const auto& [rank, out] : poll.unknown_to) {
    if (apart.contains(rank) && !PAPILIO_MUTANT(evicted_ranks_count_until_all_know))
      out.forEach(add);
  }
  if (there.count() != apart.count()) return there.count() > apart.count();
  return !there.empty() && there.ranks().front() < apart.ranks().front();
}

}  // namespace papilio::fault::protocol
