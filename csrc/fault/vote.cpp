#include "fault/vote.hpp"

#include <algorithm>

#include "fault/mutant.hpp"

namespace papilio::fault {

namespace {

std::optional<msg::Out> countVotes(const std::map<Rank, RoundShape>& calls,
                                   const ContributorSet& voters) {
  std::vector<std::pair<RoundShape, ContributorSet>> votes;  // the lowest rank votes first
  ContributorSet voted;
  for (const auto& [rank, shape] : calls) {
    if (!voters.contains(rank)) continue;
    voted.insert(rank);
    const auto same = std::ranges::find(votes, shape, [](const auto& v) { return v.first; });
    (same == votes.end() ? votes.emplace_back(shape, ContributorSet{}) : *same).second.insert(rank);
  }
  if (votes.size() < 2) return std::nullopt;
  const auto& [shape, ranks] =
      *std::ranges::max_element(votes, {}, [](const auto& vote) { return vote.second.count(); });
  const bool most = ranks.count() * 2 > voters.count() || PAPILIO_MUTANT(most_have_the_right_model);
  if (!most && voted != voters) return msg::Out{};
  for (const auto& [other, those] : votes) {
    if (!most && other != shape && those.count() == ranks.count()) {
      return msg::Out{voters, Reason::schema, shape, other};
    }
  }
  return msg::Out{voted - ranks, Reason::schema, shape, {}};
}

}  // namespace

std::optional<msg::Out> outvoted(const std::map<Rank, RoundShape>& calls,
                                 const ContributorSet& voters, const ContributorSet& returned) {
  const auto by_all = countVotes(calls, voters);
  const ContributorSet seniors = voters - returned;
  if (!by_all || seniors.empty() || seniors == voters) return by_all;
  ContributorSet voted;
  for (const auto& [rank, shape] : calls) voted.insert(rank);
  if (2 * (voted & seniors).count() <= seniors.count()) return msg::Out{};
  const auto by_seniors = countVotes(calls, seniors);
  if (by_seniors && by_seniors->against) return by_all;
  msg::Out out{{}, Reason::schema};
  out.instead = by_seniors ? by_seniors->instead : calls.at(lowest(voted & seniors, {}));
  if (!out.instead) return msg::Out{};
  for (const auto& [rank, shape] : calls) {
    if (voters.contains(rank) && shape != out.instead) out.ranks.insert(rank);
  }
  return out;
}

const char* usualCause(const RoundShape& mine, const RoundShape& theirs) {
  if (mine.codec != theirs.codec && mine.kind == theirs.kind && mine.numel == theirs.numel) {
    return "set the same codec on all ranks (Options.codec, PAPILIO_CODEC)";
  }
  const bool same_kind = mine.kind == theirs.kind;
  if (!same_kind && (mine.kind == OpKind::broadcast || theirs.kind == OpKind::broadcast)) {
    return "usually the broadcast is from a forward pass that only one side ran (DDP broadcasts "
           "the buffers of BatchNorm in each): validate on all ranks, or call model.module; or one "
           "side skipped a batch";
  }
  const bool reduces = mine.kind == OpKind::allreduce || theirs.kind == OpKind::allreduce;
  if (reduces && (!same_kind || mine.numel != theirs.numel)) {
    return "usually one side has fewer batches, and has ended its epoch while the other still "
           "trains: give all ranks the same number of batches, or train inside `with "
           "model.join():`. Otherwise check that all ranks build the same model";
  }
  if (same_kind && (mine.dtype != theirs.dtype || mine.fingerprint != theirs.fingerprint)) {
    return "check that all ranks build the same model, in the same dtype";
  }
  return "all ranks have to make the same calls in the same order";
}

}  // namespace papilio::fault
