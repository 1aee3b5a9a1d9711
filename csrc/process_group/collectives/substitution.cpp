#include "process_group/collectives/substitution.hpp"

#include <array>
#include <cstdio>
#include <string>

#include "engine/diagnostics/global_ranks.hpp"

namespace papilio::pg {

namespace {

constexpr std::uint64_t kFewScalars = 4;
constexpr const char* kGatherRemedy =
    "gather in the group that papilio.live_group() returns, which has no absent ranks";

ContributorSet substituted(const fault::Report& report, std::uint32_t size) {
  ContributorSet out = ContributorSet::firstN(size);
  for (const auto& chunk : report.chunks) out = out - chunk.contributors;
  for (const auto& [rank, reason] : report.blamed) out.insert(rank);
  return out | report.late;
}

}  // namespace

Substitutions::Substitutions(const Settings& settings)
    : raises_(settings.substitute == "raise"),
      warns_(settings.log_level != "error" && settings.log_level != "off") {}

bool Substitutions::concerns(const RoundShape& shape, Rank me) {
  const bool receives =
      shape.kind == OpKind::allgather || (shape.kind == OpKind::gather && shape.root == me.value);
  return receives && shape.numel > kFewScalars;
}

bool Substitutions::isFirst(const RoundShape& shape) {
  const std::lock_guard lock(mutex_);
  return warned_.emplace(shape.dtype, shape.numel).second;
}

engine::DoneFn Substitutions::around(ErrorContext context, engine::DoneFn done) {
  return [self = shared_from_this(), context = std::move(context),
          done = std::move(done)](const engine::Completion& completion) {
    const ContributorSet absent = substituted(completion.report, context.size);
    if (completion.error || absent.empty()) return done(completion);
    if (self->raises_) {
      engine::Completion failed = completion;
      failed.error = {fault::ErrorKind::peer_failed, absent, Reason::dead,
                      std::string("its part is missing and substitute='raise'; ") + kGatherRemedy};
      return done(failed);
    }
    if (self->warns_ && self->isFirst(completion.report.shape)) {
      std::fprintf(stderr,
                   "papilio[rank %u/%u %s] rank %s is absent, so %s holds a copy of another rank's "
                   "data in its place. For evaluation, predictions and contrastive losses, %s "
                   "(substitute='raise' makes this an error)%s\n",
                   context.rank.value, context.size, context.group.c_str(),
                   fault::listed(absent).c_str(), describe(completion.report.shape).c_str(),
                   kGatherRemedy, engine::globalRanksNote(context.group).c_str());
    }
    done(completion);
  };
}

bool ScatteredWork::note(OpKind kind) {
  // Each object collective moves the sizes first, and then the bytes.
  static constexpr std::array kCalls{OpKind::allgather, OpKind::gather, OpKind::broadcast,
                                     OpKind::broadcast};
  const std::size_t remaining = remaining_.load(std::memory_order_relaxed);
  const bool expected = remaining > 0 && kCalls[kCalls.size() - remaining] == kind;
  const std::size_t next = expected ? remaining - 1 : 0;
  remaining_.store(kind == OpKind::scatter ? kCalls.size() : next, std::memory_order_relaxed);
  return expected;
}

}  // namespace papilio::pg
