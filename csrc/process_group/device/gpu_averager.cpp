#include "process_group/device/gpu_averager.hpp"

#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <atomic>
#include <numeric>
#include <ranges>

#include "core/hash.hpp"
#include "process_group/device/device_queue.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/pending_writes.hpp"
#include "process_group/device/relayed_average.hpp"

namespace papilio::pg {

namespace {

std::vector<std::size_t> batchSizes(std::span<const std::shared_ptr<GpuCall>> calls,
                                    std::size_t most) {
  std::vector<std::uint64_t> numels;
  for (const auto& call : calls) numels.push_back(call->shape.numel);
  return fault::divideIntoBatches(numels, most);
}

GpuBuffers::Layout layoutOf(const fault::Nodes& nodes, Rank me) {
  for (const fault::Node& node : nodes) {
    if (nodes.size() > 1 && node.ranks.contains(me)) return node.ranks.count();
  }
  return GpuBuffers::kWithinHost;
}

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

GpuAverager::GpuAverager(Config config, const GpuAverager* previous)
    : config_(std::move(config)),
      me_(config_.host.me),
      local_(config_.rules.hosts.with(me_)),
      only_host_(local_.count() + config_.rules.hosts.absent.count() == size()),
      host_(previous != nullptr ? previous->host_ : std::make_shared<HostLink>()),
      network_(config_.network),
      live_(ContributorSet::firstN(size()) - config_.rules.hosts.absent),
      layout_(!config_.uses_nccl ? 1
              : only_host_       ? GpuBuffers::kWithinHost
                                 : local_.count()) {}

std::shared_ptr<GpuCall> GpuAverager::issue(const std::shared_ptr<GpuAverager>& averager,
                                            const at::Tensor& tensor, const RoundShape& shape) {
  auto call =
      std::make_shared<GpuCall>(GpuCall{averager, shape, averager->identify(tensor.device())});
  if (!tensor.is_cpu()) call->memory = averager->reserveMemory(tensor, *call);
  return call;
}

// If the next vote shows other nodes than the last one, this call may have to be staged.
std::shared_ptr<CallMemory> GpuAverager::reserveMemory(const at::Tensor& tensor,
                                                       const GpuCall& call) {
  if (!wants_memory_ || (relays(call) && call.gpu == 0)) return nullptr;
  const std::int64_t bytes =
      GpuBuffers::bytesFor(tensor, relays(call) ? GpuBuffers::kRelayed : layout_.load());
  auto memory = buffers_.reserve(tensor, bytes);
  static std::atomic<bool> said{false};
  if (memory || said.exchange(true)) return memory;
  config_.host.warn(c10::str(
      tensor.device(), " has no room for a copy of ", (bytes >> 20) + 1,
      " MiB, so such all-reduces go through host memory, which is slower; free some GPU memory, or "
      "lower DDP's bucket_cap_mb"));
  return nullptr;
}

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
  const auto released = c10::make_scope_exit([&] {
    turn.call->memory.reset();
    if (batches_.empty()) reservation_ = {};
  });
  if (turn.call->ended) return turn.call->ended;
  try {
    return average(turn);
  } catch (const std::exception&) {
    discardBatches(turn.ballots, true);
    throw;
  }
}

std::optional<engine::Completion> GpuAverager::average(const Turn& turn) {
  if (!batches_.empty()) return closeBatch(turn);
  if (skipsVote()) return std::nullopt;
  const GpuCall& call = *turn.call;
  host_->enter(config_.host, turn.group);
  if (relays(call)) return runRelayed(turn);

  fault::HostBallot ballot = describe(call);
  if (call.op && !std::exchange(stages_next_, false)) offer(turn, ballot);
  const fault::GpuRules rules = rulesFor(call);
  if (const auto votes = open(turn, ballot)) {
    const fault::AttemptPlan plan = fault::planAttempt(*votes, rules);
    layout_ = layoutOf(plan.nodes, me_);
    if (rules.kernels) network_.follow(plan, turn.ballots.last().seq, turn.group);
    openBatches(turn, plan);
  }
  if (!batches_.empty()) return closeBatch(turn);
  reservation_ = {};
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

// The head of the queue, and the calls right behind it that could be in an open batch or the next.
GpuCalls GpuAverager::candidates(const Turn& turn) const {
  GpuCalls calls{turn.call};
  for (auto& next : turn.queue.following(fault::kMaxOpenCalls + fault::kMaxBatch - 1)) {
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
  host_->describe(ballot, call.op->device());
  if (rulesFor(call).kernels) network_.describe(ballot, call.op->device());
  return ballot;
}

// The rules of bans exist only in ordinary rounds.
bool GpuAverager::isHindered(const Turn& turn) {
  const auto bans = turn.ballots.group().blacklist();
  return std::ranges::any_of(bans, [&](const auto& ban) { return live_.contains(ban.entry.rank); });
}

std::size_t GpuAverager::openCalls() const {
  std::size_t count = 0;
  for (const GpuBatch& batch : batches_) count += batch.calls().size();
  return count;
}

// Enters the calls that this rank can begin after the vote, and reserves what they need. If there
// are open batches, that vote closes the first.
void GpuAverager::offer(const Turn& turn, fault::HostBallot& ballot) {
  const GpuCalls calls = candidates(turn);
  const std::size_t first = openCalls();
  if (first == calls.size() || (network_.network() == nullptr && network_.exists())) return;
  const GpuBuffers::Layout layout = network_.layout();
  if (layout != 1 && (ballot.has_nccl == 0 || ballot.gpu == 0 || !reservation_.nccl.take())) return;
  if (isHindered(turn)) return;
  const std::size_t closed = batches_.empty() ? 0 : batches_.front().calls().size();
  const std::size_t room = fault::kOpenBatches - (first == closed ? 0 : batches_.size() - 1);
  const std::vector<std::size_t> sizes = batchSizes(std::span(calls).subspan(first), room);
  const auto is_ready = [&](std::size_t index) {
    const GpuCall& call = *calls[index];
    if (call.recorded || !call.hasMemoryFor(layout)) return false;
    if (index == 0) return true;
    const auto earlier = std::span(calls).first(index);
    const auto feeds_it = [&](const auto& other) { return writesTo(*other->op, *call.op); };
    const auto has_its_memory = [&](const auto& other) {
      return other->memory->sharesBufferWith(*call.memory);
    };
    return call.op->hasInputs() && !turn.writes.affect(*call.op) &&
           std::ranges::none_of(earlier, feeds_it) &&
           std::ranges::none_of(earlier.subspan(closed), has_its_memory);
  };
  turn.call->op->guard("the preparation of a collective", [&] {
    if (layout != GpuBuffers::kWithinHost) network_.reserve(ballot, reservation_.slabs);
    const std::size_t end = std::accumulate(sizes.begin(), sizes.end(), first);
    for (std::size_t index = first; index < end && is_ready(index); ++index) {
      ballot.calls[ballot.ready++] =
          static_cast<std::uint16_t>(schemaOf(calls[index]->shape, {}, {}).value);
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
  if (fault::isComplete(votes)) wants_memory_ = *worth_;  // CPU tensors say nothing about that
  if (!fault::isComplete(votes) || !fault::votersOf(votes).contains(me_)) return std::nullopt;
  host_->follow(fault::planHostSum(votes, local_), turn.ballots.last().seq, *call.op);
  return votes;
}

std::optional<engine::Completion> GpuAverager::runRelayed(const Turn& turn) {
  const GpuCall& call = *turn.call;
  fault::HostBallot ballot = describe(call);
  NcclTurn nccl;
  std::optional<RelayedAverage> average;
  if (call.op) {
    average.emplace(RelayedAverage::Terms{me_, config_.rules.hosts, config_.options}, turn.ballots,
                    *host_, call);
    ballot.ready = ballot.has_nccl != 0 && ballot.gpu != 0 && !call.recorded && nccl.take() &&
                   !isHindered(turn) && average->prepare();
  }
  const auto votes = open(turn, ballot);
  if (!*worth_ || !average) return std::nullopt;
  const fault::HostPlan plan = votes ? fault::planHostSum(*votes, local_) : fault::HostPlan{};
  if (plan.step != fault::HostPlan::Step::sum) nccl = {};
  return average->run(plan, turn.request);
}

// The last vote has opened the plan's calls.
void GpuAverager::openBatches(const Turn& turn, const fault::AttemptPlan& plan) {
  if (plan.calls == 0) return;
  if (plan.nodes.size() > 1) network_.onChosen(plan.route);
  const GpuCalls calls = candidates(turn);
  auto opened = std::span(calls).subspan(openCalls(), plan.calls);
  for (const std::size_t count : batchSizes(opened, fault::kOpenBatches)) {
    const std::uint64_t seed = hashCombine(turn.ballots.last().seq.value, opened.size());
    batches_.emplace_back(GpuCalls(opened.begin(), opened.first(count).end()),
                          GpuBatch::Terms{plan, config_.options, size(), seed,
                                          NetworkLink::slabFor(plan.route, reservation_.slabs)},
                          *host_, network_);
    opened = opened.subspan(count);
  }
}

std::optional<engine::Completion> GpuAverager::closeBatch(const Turn& turn) {
  Ballots& ballots = turn.ballots;
  const Time began = steadyNow();
  for (GpuBatch& open : batches_) open.start(ballots);
  GpuBatch& batch = batches_.front();
  const GpuCalls& calls = batch.calls();
  const fault::AttemptPlan& plan = batch.plan();
  fault::HostBallot ballot = describe(*turn.call);
  ballot.confirms = batch.finish(ballot, ballots);
  // Only an ordinary round finds out which rank is slow.
  stages_next_ = stages_next_ || steadyNow() - began > config_.options.patience;
  if (ballot.confirms != 0 && !stages_next_) offer(turn, ballot);

  fault::AttemptDecision decision;
  const bool drops_nonfinite = config_.options.nonfinite == fault::NonFinite::drop;
  const fault::Votes votes = ballots.exchange(
      ballot,
      [&](const fault::Votes& cast, fault::Report& report, std::vector<fault::Report>& further) {
        decision = fault::judgeAttempt(cast, plan, drops_nonfinite);
        if (!decision.accepted) return;
        for (const auto& call : calls | std::views::drop(1)) {
          further.push_back(reportOf(report, call->shape, plan));
        }
        report = reportOf(report, calls.front()->shape, plan);
      });
  if (ballot.confirms != 0) ballots.abortIfUnsure();
  if (!votes.empty()) updateLive(votes, ballots.group());
  if (!decision.accepted) {
    const fault::GpuRoute route = plan.route;
    // If all ranks are well, the next batch soon ends, and the connections then need no restart.
    discardBatches(ballots, !fault::allConfirm(votes, plan.members()));
    onRejected(route, decision);
    return std::nullopt;
  }
  batch.deliver();
  for (const auto& call : calls) {
    call->ended = ballots.last();
    call->ended->report = reportOf(ballots.last().report, call->shape, plan);
  }
  if (fault::isComplete(votes)) openBatches(turn, fault::planAttempt(votes, rulesFor(*turn.call)));
  batches_.pop_front();
  return turn.call->ended;
}

void GpuAverager::discardBatches(const Ballots& ballots, bool cancels) {
  for (GpuBatch& batch : batches_) batch.discard(ballots, cancels);
  batches_.clear();
}

void GpuAverager::onRejected(fault::GpuRoute route, const fault::AttemptDecision& decision) {
  ++gpuCounters().repeated;
  if (decision.route_is_corrupt || !decision.nccl_is_corrupt.empty()) ++gpuCounters().corrupt;
  if (decision.route_is_corrupt) network_.onCorrupt(route);
  if (decision.nccl_is_corrupt.contains(me_))
    host_->fail("a checksum has shown a wrong result", false);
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
  network_.close();
  host_->shutdown();
}

}  // namespace papilio::pg
