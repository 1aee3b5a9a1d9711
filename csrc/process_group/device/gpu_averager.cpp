#include "process_group/device/gpu_averager.hpp"

#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <cmath>
#include <ranges>

#include "core/hash.hpp"
#include "process_group/device/gpu_hooks.hpp"
#include "process_group/device/relayed_average.hpp"

namespace papilio::pg {

namespace {

GpuBuffers::Layout layoutOf(const fault::Nodes& nodes, Rank me) {
  for (const fault::Node& node : nodes) {
    if (nodes.size() > 1 && node.ranks.contains(me)) return node.ranks.count();
  }
  return GpuBuffers::kInPlace;
}

Algorithm algorithmOf(const fault::AttemptPlan& plan) {
  if (plan.nodes.size() > 1 && plan.route == fault::GpuRoute::direct) return Algorithm::gpu_direct;
  const bool uses_nccl = plan.nodes.size() < plan.members().count();
  return uses_nccl ? Algorithm::host_backend : Algorithm::gpu_butterfly;
}

// The vote that commits an all-reduce stands for it.
fault::Report reportOf(fault::Report vote, const RoundShape& shape,
                       const fault::AttemptPlan& plan) {
  vote.shape = shape;
  vote.nbytes = shape.numel * elementSize(shape.dtype);
  vote.chunks = {{0, shape.numel, fault::Source::reduced, plan.members(), plan.weight()}};
  vote.algorithm = algorithmOf(plan);
  return vote;
}

using CallSpan = std::span<const std::shared_ptr<GpuCall>>;

void relabel(CallSpan calls, const fault::AttemptPlan& plan, fault::Report& report,
             std::vector<fault::Report>& further) {
  if (calls.empty()) return;
  for (const auto& call : calls.subspan(1)) further.push_back(reportOf(report, call->shape, plan));
  report = reportOf(report, calls.front()->shape, plan);
}

void commit(CallSpan calls, const fault::AttemptPlan& plan, const Ballots& ballots) {
  for (const auto& call : calls) {
    call->ended = ballots.last();
    call->ended->report = reportOf(ballots.last().report, call->shape, plan);
  }
  GpuCounters& counters = gpuCounters();
  ++counters.batches;
  if (calls.size() > counters.largest_batch) counters.largest_batch = calls.size();
}

}  // namespace

GpuAverager::GpuAverager(Config config, const GpuAverager* previous)
    : config_(std::move(config)),
      me_(config_.host.me),
      local_(config_.host.local),
      only_host_(local_.count() + config_.rules.hosts.absent.count() == size()),
      host_(previous != nullptr ? previous->host_ : std::make_shared<HostLink>()),
      network_(config_.network),
      trial_(previous != nullptr ? previous->trial_ : fault::NcclRouteTrial{}),
      live_(ContributorSet::firstN(size()) - config_.rules.hosts.absent),
      layout_(!config_.uses_nccl ? 1
              : only_host_       ? GpuBuffers::kInPlace
                                 : local_.count()) {}

std::shared_ptr<GpuCall> GpuAverager::prepare(const std::shared_ptr<GpuAverager>& averager,
                                              const at::Tensor& tensor, const RoundShape& shape,
                                              bool beside_forwarded) {
  auto call =
      std::make_shared<GpuCall>(GpuCall{averager, shape, averager->identify(tensor.device())});
  if (call->gpu != 0 && averager->config_.host.name == "auto" && !averager->only_host_ &&
      averager->local_.count() > 1) {
    call->beside_nccl = beside_forwarded || gpuHooks().has_nccl_groups();
  }
  if (!tensor.is_cpu()) call->memory = averager->reserveMemory(tensor, *call);
  return call;
}

// If the next vote shows other nodes than the last one, this call may have to be staged.
std::shared_ptr<CallMemory> GpuAverager::reserveMemory(const at::Tensor& tensor,
                                                       const GpuCall& call) {
  if (!wants_memory_ || (relays(call) && (call.gpu == 0 || call.beside_nccl))) return nullptr;
  const std::int64_t bytes =
      GpuBuffers::bytesFor(tensor, relays(call) ? GpuBuffers::kRelayed : layout_.load());
  auto memory = buffers_.reserve(tensor, bytes);
  static std::atomic<bool> said{false};
  if (memory || said.exchange(true)) return memory;
  config_.host.warn(c10::str(
      tensor.device(), " has no room for a copy of ", (bytes + (1 << 20) - 1) >> 20,
      " MiB, so such all-reduces go through host memory, which is slower; free some GPU memory, or "
      "lower DDP's bucket_cap_mb"));
  return nullptr;
}

std::uint32_t GpuAverager::identify(c10::Device device) {
  const bool has_partners = config_.may_span || (config_.uses_nccl && local_.count() > 1);
  if (!has_partners || !device.is_cuda()) return 0;
  const auto index = static_cast<std::uint64_t>(static_cast<std::uint8_t>(device.index())) + 1;
  if (const std::uint64_t known = identified_; known >> 32 == index)
    return static_cast<std::uint32_t>(known);
  const std::uint32_t gpu =
      numberOfGpu(config_.host.name, device, config_.rules.hosts.of[me_.value]);
  identified_ = index << 32 | gpu;
  return gpu;
}

fault::GpuRules GpuAverager::rulesFor(const GpuCall& call) const {
  fault::GpuRules rules = config_.rules;
  rules.kernels = rules.kernels && call.shape.codec == Codec::raw && !lacks_kernels_;
  return rules;
}

bool GpuAverager::relays(const GpuCall& call) const {
  return !only_host_ && !spans_hosts_ && !rulesFor(call).kernels;
}

fault::AttemptPlan GpuAverager::planFor(const fault::Votes& votes, const GpuCall& call) const {
  if (!fault::isComplete(votes) || !fault::votersOf(votes).contains(me_)) return {};
  return fault::planAttempt(votes, fault::rulesOf(votes, rulesFor(call)));
}

fault::HostBallot GpuAverager::describe(const GpuCall& call) {
  fault::HostBallot ballot{.weight = config_.options.weight,
                           .live = fault::digestOf(live_),
                           .gpu = call.beside_nccl && !spans_hosts_ ? 0 : call.gpu};
  ballot.lacks_kernels = lacks_kernels_;
  if (call.op) {
    ballot.on_device = 1;
    host_->describe(ballot, call.op->device());
    if (rulesFor(call).kernels) network_.describe(ballot, call.op->device());
  }
  fault::NcclRouteTrial::Facts facts{
      .is_possible = config_.may_span && !relays(call) && (!call.op || call.gpu != 0),
      .is_needed = config_.network.choice.forces_nccl || call.beside_nccl};
  host_->describe(facts);
  network_.describe(facts);
  trial_.describe(ballot, facts);
  return ballot;
}

// The rules of bans exist only in ordinary rounds.
bool GpuAverager::isHindered(const GpuTurn& turn) {
  const auto bans = turn.ballots.group().blacklist();
  return std::ranges::any_of(bans, [&](const auto& ban) { return live_.contains(ban.entry.rank); });
}

std::optional<engine::Completion> GpuAverager::run(const GpuTurn& turn) {
  GpuCall& call = *turn.call;
  const auto released = c10::make_scope_exit([&] {
    running_.retire(call, [&] {
      ++gpuCounters().repeated;
      host_->close();
    });
    call.memory.reset();
    batches_.releaseIfIdle();
  });
  try {
    return average(turn) == Step::committed ? call.ended : std::nullopt;
  } catch (const std::exception&) {
    batches_.discard(turn.ballots, true);
    throw;
  }
}

GpuAverager::Step GpuAverager::average(const GpuTurn& turn) {
  Step step = order_.begin();
  if (step == Step::opening) {
    host_->enter(config_.host, turn.group);
    step = relays(*turn.call) ? relay(turn) : open(turn);
  }
  return step == Step::closing ? close(turn) : step;
}

GpuAverager::Step GpuAverager::open(const GpuTurn& turn) {
  const auto [votes, plan, verdict] = vote(turn, false);
  if (!plan.nodes.empty()) layout_ = layoutOf(plan.nodes, me_);
  const Step step = onOpening(turn, votes, verdict.committed);
  if (!fault::isComplete(votes) || !fault::votersOf(votes).contains(me_)) return step;
  if (rulesFor(*turn.call).kernels) network_.follow(plan, turn.ballots.last().seq, turn.group);
  batches_.open(turn, plan);
  return step;
}

GpuAverager::Step GpuAverager::close(const GpuTurn& turn) {
  if (!batches_.empty()) return closeBatch(turn);
  if (running_.isOpened()) return order_.onClosing(vote(turn, true).verdict.committed, false);
  batches_.releaseIfIdle();
  turn.ballots.exchange({});
  return order_.onClosing(0, false);
}

// Casts a ballot on the running sums, or one that offers batches if there are connections for them.
GpuAverager::Decision GpuAverager::vote(const GpuTurn& turn, bool is_closing) {
  GpuCall& call = *turn.call;
  Ballots& ballots = turn.ballots;
  const bool offers = call.op && !std::exchange(stages_next_, false) && !isHindered(turn);
  if (!running_.await(call, ballots, is_closing)) {
    host_->close();
    ballots.expire();
  }
  const RunningSums::Finished finished = running_.finished();
  fault::HostBallot ballot = describe(call);
  if (offers)
    network_.exists() ? batches_.offer(turn, ballot) : running_.describe(ballot, finished);

  const GpuCalls calls = running_.oldest(ballot.confirms);
  Decision out;
  out.votes = ballots.exchange(ballot, [&](const fault::Votes& votes, auto& report, auto& further) {
    const fault::AttemptPlan plan = planFor(votes, call);
    relabel(std::span(calls).first(fault::judgeRun(votes, plan).committed), plan, report, further);
  });
  if (ballot.confirms != 0) ballots.abortIfUnsure();
  out.plan = planFor(out.votes, call);
  out.verdict = fault::judgeRun(out.votes, out.plan);
  out.verdict.proceeds = out.verdict.proceeds && !is_closing;
  const std::size_t committed = out.verdict.committed;
  const bool runs = committed > 0 || out.verdict.proceeds;
  running_.onVerdict(out.verdict, runs ? termsOf(out.votes, out.plan) : RunningSums::Terms{});
  if (out.verdict.corrupt) {
    ++gpuCounters().corrupt;
    host_->fail("a checksum has shown a wrong result", false);
  }
  if (committed == 0) return out;
  commit(std::span(calls).first(committed), out.plan, ballots);
  host_->onSuccess();
  const bool is_local = (out.plan.members() - local_).empty();
  if (!is_local && gpuCounters().calls_over_nccl == 0)
    config_.network.inform("GPU tensors cross the network by NCCL");
  (is_local ? gpuCounters().calls_within_host : gpuCounters().calls_over_nccl) += committed;
  return out;
}

// A power of two scales the weights without rounding, so that their products stay in range.
RunningSums::Terms GpuAverager::termsOf(const fault::Votes& votes,
                                        const fault::AttemptPlan& plan) const {
  const ContributorSet members = plan.members();
  const double count = members.count();
  RunningSums::Terms terms{host_->communicator(), members.count(), 1, count,
                           !(members - local_).empty()};
  const float weight = config_.options.weight;
  const auto differs = [&](Rank rank) { return votes[rank.value].weight != weight; };
  if (std::ranges::none_of(members.ranks(), differs)) return terms;
  const double unit = std::exp2(std::ceil(std::log2(plan.weight() / count)));
  terms.weight = static_cast<double>(weight) / unit;
  terms.total = plan.weight() / unit;
  return terms;
}

GpuAverager::Step GpuAverager::onOpening(const GpuTurn& turn, const fault::Votes& votes,
                                         std::size_t committed) {
  const GpuCall& call = *turn.call;
  const fault::GpuRules rules = fault::rulesOf(votes, rulesFor(call));
  const fault::Worth worth = fault::worthOf(votes, rules, call.op != nullptr);
  if (votes.empty()) return order_.onOpening(worth, 0);
  spans_hosts_ = fault::spansHosts(votes);
  lacks_kernels_ = lacks_kernels_ || std::ranges::any_of(votes, &fault::HostBallot::lacks_kernels);
  sayWhyStaged(votes, call);
  updateLive(votes, turn.ballots.group());
  if (fault::isComplete(votes))
    wants_memory_ = worth == fault::Worth::yes;  // CPU tensors say nothing about that
  if (fault::isComplete(votes) && fault::votersOf(votes).contains(me_)) {
    trial_.onVote(votes, planFor(votes, call));
    host_->follow(fault::planHostSum(votes, rules.hosts.with(me_)), turn.ballots.last().seq,
                  *call.op);
  }
  return order_.onOpening(worth, committed);
}

// Its round and its closing vote follow each other in RelayedAverage::run().
GpuAverager::Step GpuAverager::relay(const GpuTurn& turn) {
  GpuCall& call = *turn.call;
  fault::HostBallot ballot = describe(call);
  NcclTurn nccl;
  std::optional<RelayedAverage> average;
  if (call.op) {
    average.emplace(RelayedAverage::Terms{me_, config_.rules.hosts, config_.options}, turn.ballots,
                    *host_, call);
    ballot.ready = ballot.has_nccl != 0 && ballot.gpu != 0 && !call.recorded && nccl.take() &&
                   !isHindered(turn) && average->prepare();
  }
  const fault::Votes votes = turn.ballots.exchange(ballot);
  if (onOpening(turn, votes, 0) == Step::staged || !average) return Step::staged;
  const bool counts = fault::isComplete(votes) && fault::votersOf(votes).contains(me_);
  const fault::HostPlan plan = counts ? fault::planHostSum(votes, local_) : fault::HostPlan{};
  if (plan.step != fault::HostPlan::Step::sum) nccl = {};
  call.ended = average->run(plan, turn.request);
  return order_.onClosing(call.ended ? 1 : 0, false);
}

GpuAverager::Step GpuAverager::closeBatch(const GpuTurn& turn) {
  Ballots& ballots = turn.ballots;
  const Time began = steadyNow();
  GpuBatch& batch = batches_.start(ballots);
  const GpuCalls calls = batch.calls();
  const fault::AttemptPlan plan = batch.plan();
  fault::HostBallot ballot = describe(*turn.call);
  ballot.confirms = batch.finish(ballot, ballots);
  // Only an ordinary round finds out which rank is slow.
  stages_next_ = stages_next_ || steadyNow() - began > config_.options.patience;
  if (ballot.confirms != 0 && !stages_next_ && !isHindered(turn)) batches_.offer(turn, ballot);

  fault::AttemptDecision decision;
  const bool drops_nonfinite = config_.options.nonfinite == fault::NonFinite::drop;
  const fault::Votes votes =
      ballots.exchange(ballot, [&](const fault::Votes& cast, auto& report, auto& further) {
        decision = fault::judgeAttempt(cast, plan, drops_nonfinite);
        if (decision.accepted) relabel(calls, plan, report, further);
      });
  if (ballot.confirms != 0) ballots.abortIfUnsure();
  if (!votes.empty()) updateLive(votes, ballots.group());
  if (!decision.accepted) {
    // If all ranks are well, the next batch soon ends, and the connections then need no restart.
    batches_.discard(ballots, !fault::allConfirm(votes, plan.members()));
    onRejected(plan.route, decision);
    return order_.onClosing(0, false);
  }
  batch.deliver();
  commit(calls, plan, ballots);
  batches_.open(turn, planFor(votes, *turn.call));
  batches_.dropOldest();
  return order_.onClosing(calls.size(), !batches_.empty());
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

void GpuAverager::sayWhyStaged(const fault::Votes& votes, const GpuCall& call) const {
  static std::atomic<bool> said{false};
  if (local_.ranks().front() != me_ || said) return;
  if (fault::shareAGpu(votes, local_) && !said.exchange(true)) {
    config_.host.warn(
        "ranks of this host share a GPU, so their tensors go through host memory instead of NCCL; "
        "give each rank its own GPU, or set host_backend='off' to silence this line");
  } else if (call.beside_nccl && !spans_hosts_ && !said.exchange(true)) {
    config_.host.warn(
        "GPU tensors go through host memory, because the program's own NCCL groups could block "
        "Papilio's. If they never run during an all-reduce, set host_backend='nccl'");
  }
}

void GpuAverager::shutdown() {
  network_.close();
  host_->shutdown();
}

}  // namespace papilio::pg
