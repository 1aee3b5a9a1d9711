#include "process_group/device/host_backend.hpp"

#include <algorithm>
#include <atomic>
#include <mutex>

#include "core/hash.hpp"
#include "core/kinds.hpp"
#include "process_group/device/gpu_hooks.hpp"

namespace papilio::pg {

namespace {

// Two communicators can block each other if the ranks launch them in different orders. A group
// whose turn it is not therefore stages its tensor.
std::mutex nccl_turn;

}  // namespace

HostBackend::HostBackend(Config config)
    : config_(std::move(config)),
      me_(config_.link.me),
      local_(config_.hosts.with(me_)),
      only_host_(local_.count() + config_.hosts.absent.count() == size()),
      link_(config_.link) {}

std::uint64_t HostBackend::identify(c10::Device device) const {
  const bool usable = device.is_cuda() && local_.count() > 1;
  return usable ? gpuHooks().identify(config_.link.name, device) : 0;
}

bool HostBackend::skipsVote() {
  if (schedule_.due()) return false;
  schedule_.skip();
  return true;
}

std::optional<engine::Completion> HostBackend::run(const Call& call) {
  if (skipsVote()) return std::nullopt;
  Ballots& ballots = call.ballots;
  engine::Group& group = ballots.group();
  std::unique_lock turn(nccl_turn, std::try_to_lock);
  std::optional<HostSum> sum;
  const auto cast = ballots.exchange(firstBallot(call, sum, turn.owns_lock()));
  // After an error, this rank guesses that the others decide as they did before.
  worth_ = cast.empty() ? worth_.value_or(call.op != nullptr)
                        : fault::isWorthVoting(cast, config_.hosts);
  schedule_.onVote(*worth_);
  sayIfShared(cast);
  const auto plan = fault::planHostSum(cast, local_);
  // A live rank that has not voted has timed out, and expects the staged all-reduce to follow.
  const auto absent = local_ - plan.ranks;
  const bool follows = plan.ranks.contains(me_) &&
                       std::ranges::all_of(cast, &fault::HostBallot::on_device) &&
                       (absent.empty() || (absent & liveRanks(group)).empty());
  if (follows) link_.follow(plan, ballots.last().seq, call.op->staged().onDevice());
  if (!*worth_ || call.op == nullptr) return std::nullopt;

  const bool summed =
      follows && plan.step == fault::HostPlan::Step::sum && link_.sum(sum->values(), group);
  const bool confirmed = confirm(call, plan, summed);
  if (!confirmed && turn.owns_lock()) turn.unlock();
  if (!only_host_) return betweenHosts(call, plan, confirmed ? &*sum : nullptr);
  if (!confirmed) return std::nullopt;
  sum->scale(timesMean(call.request.shape, size()), plan.weight);
  sum->deliver();
  return ballots.last();
}

fault::HostBallot HostBackend::firstBallot(const Call& call, std::optional<HostSum>& sum,
                                           bool has_turn) {
  const fault::GroupOptions& options = config_.options;
  engine::Group& group = call.ballots.group();
  fault::HostBallot ballot{.weight = options.weight, .gpu = call.gpu};
  if (call.op == nullptr) return ballot;
  ballot.on_device = 1;
  link_.describe(ballot, call.op->device());
  ballot.yes =
      ballot.yes && ballot.gpu != 0 && has_turn && !call.recorded &&
      sum.emplace(*call.op).prepare(options.weight, options.nonfinite == fault::NonFinite::drop);
  for (const auto& ban : group.blacklist()) ballot.banned.insert(ban.entry.rank);
  return ballot;
}

// On a single host, a successful second vote stands for the all-reduce in the report history.
bool HostBackend::confirm(const Call& call, const fault::HostPlan& plan, bool summed) {
  const RoundShape& shape = call.request.shape;
  bool confirmed = false;
  call.ballots.exchange({.yes = summed}, [&](const auto& cast, fault::Report& report) {
    confirmed = summed && fault::confirmsHostSum(cast, plan);
    if (!confirmed || !only_host_) return;
    report.shape = shape;
    report.nbytes = shape.numel * elementSize(shape.dtype);
    report.chunks = {{0, shape.numel, fault::Source::reduced, plan.ranks, plan.weight}};
    report.algorithm = Algorithm::host_backend;
  });
  if (summed && only_host_) abortIfUnsure(call.ballots);
  return confirmed;
}

// Each rank brings its slices of the host's sum into the round, and the backend gathers the result.
// If a slice is lost, all ranks repeat the all-reduce from their inputs.
std::optional<engine::Completion> HostBackend::betweenHosts(const Call& call,
                                                            const fault::HostPlan& plan,
                                                            HostSum* sum) {
  Ballots& ballots = call.ballots;
  if (ballots.mismatched()) return std::nullopt;
  engine::AllreduceRequest round = call.request;
  if (sum != nullptr) {
    RoundShape coded = round.shape;
    if (coded.codec == Codec::raw) coded.codec = config_.options.codec;
    const auto layout = Layout::of(coded, size(), {}, config_.hosts.absent, config_.options.near);
    round.share = fault::sliceOfHostSum(plan, me_, layout, config_.hosts);
    round.algorithm = Algorithm::host_backend;
    sum->scale(1.0, fault::combinedIsSum(coded.dtype) ? 1.0 : plan.weight);
    sum->stage(round.share->ranges);
  } else {
    call.op->copyIn();
  }
  round.data = call.op->staged().onHost().data_ptr();
  engine::Completion ended = ballots.run(round);
  const bool lost = sum != nullptr && (ended.error || !fault::containsHostSum(ended.report, plan));
  const bool gathered =
      sum != nullptr && !lost && link_.sum(sum->spread(round.share->ranges), ballots.group());

  const auto cast = ballots.exchange({.yes = gathered, .lost = lost});
  if (sum != nullptr) abortIfUnsure(ballots);
  const bool evicted = ballots.last().error.kind == fault::ErrorKind::evicted;
  if (lost || evicted || std::ranges::any_of(cast, &fault::HostBallot::lost)) {
    // A rank that does not know of the repetition must not mistake it for its next call.
    call.request.shape.fingerprint = hashCombine(round.shape.fingerprint, 1) | 1;
    return std::nullopt;
  }
  if (gathered && fault::confirmsHostSum(cast, plan)) {
    sum->deliver();
  } else {
    call.op->markStaged();  // every rank has received the whole result
  }
  return ended;
}

void HostBackend::abortIfUnsure(Ballots& ballots) const {
  const auto error = ballots.last().error.kind;
  if (error != fault::ErrorKind::deadline_exceeded && error != fault::ErrorKind::aborted) return;
  ballots.group().abort(
      "a call timed out or was aborted while the ranks confirmed a sum on their GPUs, so this rank "
      "cannot know how the others continued");
}

void HostBackend::sayIfShared(const Ballots::Cast& cast) const {
  static std::atomic<bool> said{false};
  if (local_.ranks().front() != me_ || !fault::shareAGpu(cast, local_) || said.exchange(true))
    return;
  config_.link.warn(
      "ranks of this host share a GPU, so their tensors go through host memory instead of NCCL; "
      "give each rank its own GPU, or set host_backend='off' to silence this line");
}

}  // namespace papilio::pg
