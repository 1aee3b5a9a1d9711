#include "process_group/device/gpu_averager.hpp"

#include <algorithm>
#include <atomic>
#include <ranges>

#include "process_group/device/device_queue.hpp"
#include "process_group/device/gpu_batch.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/pending_writes.hpp"
#include "process_group/device/relayed_average.hpp"

namespace papilio::pg {

namespace {

// Each call needs a copy on the device. Larger tensors overlap their own stripes well enough.
constexpr std::uint64_t kMostBatchElements = 32 << 20;

Algorithm algorithmOf(const fault::AttemptPlan& plan) {
  if (plan.nodes.size() > 1 && plan.route == fault::GpuRoute::direct) return Algorithm::gpu_direct;
  const bool uses_nccl = plan.nodes.size() < plan.members().count();
  return uses_nccl ? Algorithm::host_backend : Algorithm::gpu_butterfly;
}

// The closing vote stands for each all-reduce of the batch.
fault::Report reportOf(fault::Report vote, const RoundShape& shape,
                       const fault::AttemptPlan& plan) {
  vote.shape = shape;
  vote.nbytes = shape.numel * elementSize(shape.dtype);
  vote.chunks = {{0, shape.numel, fault::Source::reduced, plan.members(), plan.weight()}};
  vote.algorithm = algorithmOf(plan);
  return vote;
}

}  // namespace

GpuAverager::GpuAverager(Config config)
    : config_(std::move(config)),
      me_(config_.host.me),
      local_(config_.rules.hosts.with(me_)),
      only_host_(local_.count() + config_.rules.hosts.absent.count() == size()),
      host_(config_.host),
      network_(config_.network),
      live_(ContributorSet::firstN(size()) - config_.rules.hosts.absent) {}

std::uint32_t GpuAverager::identify(c10::Device device) const {
  if (!config_.uses_nccl || !device.is_cuda() || local_.count() < 2) return 0;
  const std::uint64_t gpu = gpuHooks().identify(config_.host.name, device);
  return gpu == 0 ? 0 : std::max(static_cast<std::uint32_t>(gpu), 1U);
}

bool GpuAverager::skipsVote() {
  if (schedule_.due()) return false;
  schedule_.skip();
  return true;
}

std::optional<engine::Completion> GpuAverager::run(const Turn& turn) {
  GpuCall& call = *turn.call;
  if (call.ended) return call.ended;
  if (opened_) return runBatch(turn, *std::exchange(opened_, std::nullopt));
  if (skipsVote()) return std::nullopt;
  if (relays(call)) return runRelayed(turn);

  Opened opened;
  fault::HostBallot ballot = describe(call);
  if (call.op && !std::exchange(stages_next_, false)) {
    offer(turn, candidates(turn), 0, ballot, opened.reservation);
  }
  const fault::GpuRules rules = rulesFor(call);
  if (const auto votes = open(turn, ballot)) {
    opened.plan = fault::planAttempt(*votes, rules);
    opened.vote = turn.ballots.last().seq;
    if (rules.kernels) network_.follow(opened.plan, opened.vote, turn.group);
  }
  if (opened.plan.calls != 0) return runBatch(turn, std::move(opened));
  opened.reservation = {};
  call.buffers.reset();
  if (*worth_ && call.op) turn.ballots.exchange({});
  return std::nullopt;
}

fault::GpuRules GpuAverager::rulesFor(const GpuCall& call) const {
  fault::GpuRules rules = config_.rules;
  rules.kernels = rules.kernels && call.shape.codec == Codec::raw && !lacks_kernels_;
  return rules;
}

bool GpuAverager::relays(const GpuCall& call) const {
  return !only_host_ && !rulesFor(call).kernels;
}

// The head of the queue, and the calls right behind it that could share its batch or open the next.
GpuCalls GpuAverager::candidates(const Turn& turn) const {
  GpuCalls calls{turn.call};
  for (auto& next : turn.queue.following(2 * fault::kMaxBatch - 1)) {
    const bool matches = next->averager.get() == this && next->op && next->gpu == turn.call->gpu &&
                         next->op->device() == turn.call->op->device() &&
                         next->shape.codec == turn.call->shape.codec;
    if (!matches) break;
    calls.push_back(std::move(next));
  }
  return calls;
}

fault::HostBallot GpuAverager::describe(const GpuCall& call) {
  fault::HostBallot ballot{
      .weight = config_.options.weight, .live = fault::digestOf(live_), .gpu = call.gpu};
  ballot.lacks_kernels = lacks_kernels_;
  if (!call.op) return ballot;
  ballot.on_device = 1;
  host_.describe(ballot, call.op->device());
  if (rulesFor(call).kernels) network_.describe(ballot, call.op->device());
  return ballot;
}

// The rules of bans exist only in ordinary rounds.
bool GpuAverager::isHindered(const Turn& turn) {
  const auto bans = turn.ballots.group().blacklist();
  return std::ranges::any_of(bans, [&](const auto& ban) { return live_.contains(ban.entry.rank); });
}

// Enters the calls from `first` on that this rank can begin now, and reserves what they need.
void GpuAverager::offer(const Turn& turn, const GpuCalls& calls, std::size_t first,
                        fault::HostBallot& ballot, Reservation& reservation) {
  const slices::Network* network = network_.network();
  const slices::Plan* plan = network != nullptr ? &network->plan() : nullptr;
  if (first == calls.size() || (plan == nullptr && network_.exists())) return;
  const bool needs_nccl = plan == nullptr || plan->nodeSize() > 1;
  if (needs_nccl && (ballot.has_nccl == 0 || ballot.gpu == 0 || !reservation.nccl.take())) return;
  if (isHindered(turn)) return;
  const auto is_ready = [&](std::size_t index) {
    DeviceOp& op = *calls[index]->op;
    if (calls[index]->recorded) return false;
    if (index == 0) return true;
    const auto feeds_it = [&](const auto& earlier) { return writesTo(*earlier->op, op); };
    return op.hasInputs() && !turn.writes.affect(op) &&
           std::ranges::none_of(std::span(calls).first(index), feeds_it);
  };
  turn.call->op->enqueue("the allocation of a collective's buffers", [&] {
    if (plan != nullptr) network_.reserve(ballot, reservation.slabs);
    std::uint64_t elements = 0;
    for (std::size_t index = first; index < std::min(calls.size(), first + fault::kMaxBatch);
         ++index) {
      GpuCall& call = *calls[index];
      elements += call.shape.numel;
      if ((index > first && elements > kMostBatchElements) || !is_ready(index)) break;
      if (!call.buffers || !call.buffers->suits(plan)) {
        call.buffers = GpuBuffers::allocate(call.op->staged().onDevice(), plan);
      }
      if (!call.buffers) break;
      ballot.calls[ballot.ready++] = static_cast<std::uint32_t>(schemaOf(call.shape, {}, {}).value);
    }
  });
}

std::optional<fault::Votes> GpuAverager::open(const Turn& turn, const fault::HostBallot& ballot) {
  const GpuCall& call = *turn.call;
  fault::Votes votes = turn.ballots.exchange(ballot);
  if (votes.empty()) {
    worth_ = worth_.value_or(call.op != nullptr);
  } else {
    worth_ = fault::isWorthVoting(votes, rulesFor(call));
    lacks_kernels_ =
        lacks_kernels_ || std::ranges::any_of(votes, &fault::HostBallot::lacks_kernels);
    sayIfShared(votes);
    updateLive(votes, turn.ballots.group());
  }
  schedule_.onVote(*worth_);
  if (!fault::isComplete(votes) || !fault::votersOf(votes).contains(me_)) return std::nullopt;
  host_.follow(fault::planHostSum(votes, local_), turn.ballots.last().seq, *call.op, turn.group);
  return votes;
}

std::optional<engine::Completion> GpuAverager::runRelayed(const Turn& turn) {
  const GpuCall& call = *turn.call;
  fault::HostBallot ballot = describe(call);
  NcclTurn nccl;
  std::optional<RelayedAverage> average;
  if (call.op) {
    average.emplace(RelayedAverage::Terms{me_, config_.rules.hosts, config_.options}, turn.ballots,
                    host_, *call.op);
    ballot.ready = ballot.has_nccl != 0 && ballot.gpu != 0 && !call.recorded && nccl.take() &&
                   !isHindered(turn) && average->prepare();
  }
  const auto votes = open(turn, ballot);
  if (!*worth_ || !average) return std::nullopt;
  const fault::HostPlan plan = votes ? fault::planHostSum(*votes, local_) : fault::HostPlan{};
  if (plan.step != fault::HostPlan::Step::sum) nccl = {};
  return average->run(plan, turn.request);
}

std::optional<engine::Completion> GpuAverager::runBatch(const Turn& turn, Opened opened) {
  const fault::AttemptPlan& plan = opened.plan;
  Ballots& ballots = turn.ballots;
  GpuCalls calls = candidates(turn);
  calls.resize(plan.calls);
  if (plan.nodes.size() > 1) network_.onChosen(plan.route);
  GpuBatch batch(calls,
                 {plan, config_.options, size(), opened.vote,
                  NetworkLink::slabFor(plan.route, opened.reservation.slabs)},
                 ballots, host_, network_);
  const Time began = steadyNow();
  fault::HostBallot ballot = describe(*turn.call);
  ballot.confirms = batch.run(ballot);
  // Only an ordinary round finds out which rank is slow.
  stages_next_ = steadyNow() - began > config_.options.patience;
  if (ballot.confirms != 0 && !stages_next_) {
    offer(turn, candidates(turn), calls.size(), ballot, opened.reservation);
  }

  fault::AttemptVerdict verdict;
  const bool drops_nonfinite = config_.options.nonfinite == fault::NonFinite::drop;
  const fault::Votes votes = ballots.exchange(
      ballot,
      [&](const fault::Votes& cast, fault::Report& report, std::vector<fault::Report>& further) {
        verdict = fault::judgeAttempt(cast, plan, drops_nonfinite);
        if (!verdict.accepted) return;
        for (const auto& call : calls | std::views::drop(1)) {
          further.push_back(reportOf(report, call->shape, plan));
        }
        report = reportOf(report, calls.front()->shape, plan);
      });
  if (ballot.confirms != 0) ballots.abortIfUnsure();
  if (!votes.empty()) updateLive(votes, ballots.group());
  if (!verdict.accepted) {
    for (const auto& call : calls) call->buffers.reset();
    onRejected(plan, verdict);
    return std::nullopt;
  }
  batch.deliver();
  for (const auto& call : calls) {
    call->ended = ballots.last();
    call->ended->report = reportOf(ballots.last().report, call->shape, plan);
  }
  if (fault::isComplete(votes)) {
    fault::AttemptPlan next = fault::planAttempt(votes, rulesFor(*turn.call));
    if (next.calls != 0) {
      opened_ = {std::move(next), ballots.last().seq, std::move(opened.reservation)};
    }
  }
  return turn.call->ended;
}

void GpuAverager::onRejected(const fault::AttemptPlan& plan, const fault::AttemptVerdict& verdict) {
  ++gpuCounters().repeated;
  if (verdict.route_is_corrupt || !verdict.nccl_is_corrupt.empty()) ++gpuCounters().corrupt;
  if (verdict.route_is_corrupt) network_.onCorrupt(plan.route);
  if (verdict.nccl_is_corrupt.contains(me_))
    host_.fail("a checksum has shown a wrong result", false);
}

// Asking the engine is worthwhile only when the voters have changed.
void GpuAverager::updateLive(const fault::Votes& votes, engine::Group& group) {
  if (fault::votersOf(votes) != live_) live_ = liveRanks(group);
}

void GpuAverager::sayIfShared(const fault::Votes& votes) const {
  static std::atomic<bool> said{false};
  if (local_.ranks().front() != me_ || !fault::shareAGpu(votes, local_) || said.exchange(true))
    return;
  config_.host.warn(
      "ranks of this host share a GPU, so their tensors go through host memory instead of NCCL; "
      "give each rank its own GPU, or set host_backend='off' to silence this line");
}

void GpuAverager::shutdown() {
  opened_.reset();
  network_.close();
  host_.shutdown();
}

}  // namespace papilio::pg
