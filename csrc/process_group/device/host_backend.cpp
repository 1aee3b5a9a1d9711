#include "process_group/device/host_backend.hpp"

#include <c10/core/StreamGuard.h>
#include <c10/util/Exception.h>

#include <algorithm>

#include "core/kinds.hpp"

namespace papilio::pg {

namespace {

using Step = fault::HostPlan::Step;

constexpr Duration kStartLimit = 120s;  // nothing waits for a start, so this can be generous
constexpr Duration kShutdownLimit = 5s;
constexpr Duration kPeerCheckPeriod = 20ms;

Time now() { return Time{std::chrono::steady_clock::now().time_since_epoch()}; }

// A banned rank still takes part in collectives, whereas a suspect one has been evicted.
ContributorSet liveRanks(engine::Group& group) {
  using enum fault::PeerState;
  ContributorSet out;
  for (const auto& peer : group.peers()) {
    if (peer.state == live || peer.state == blacklisted || peer.state == self)
      out.insert(peer.rank);
  }
  return out;
}

fault::ReportChunk chunkOf(const fault::HostPlan& plan, const RoundShape& shape) {
  return {0, shape.numel, fault::Source::reduced, plan.ranks, plan.weight};
}

}  // namespace

HostSum HostBackend::newSum(const at::Tensor& tensor) const {
  return {tensor, config_.options.weight, config_.options.nonfinite == fault::NonFinite::drop};
}

bool HostBackend::run(const HostSum& sum, Ballots& ballots, DeviceOp& op,
                      engine::AllreduceRequest& request) {
  engine::Group& group = ballots.group();
  const RoundShape& shape = request.shape;
  largest_ = std::max(largest_, sum.values().numel());
  const auto plan = fault::planHostSum(ballots.exchange(prepareBallot(sum, group)), config_.local);
  // A live rank that has not voted has timed out, and expects the staged all-reduce to follow.
  const auto absent = config_.local - plan.ranks;
  const bool all_voted =
      plan.ranks.contains(config_.me) && (absent.empty() || (absent & liveRanks(group)).empty());
  at::Tensor result;
  if (all_voted) {
    if (plan.step == Step::close) communicator_.reset();
    if (plan.step == Step::start) start(plan.ranks, ballots.last().seq, sum.values().device());
    if (plan.step == Step::sum) result = reduce(sum, plan, shape, group, op.stream());
  }

  bool confirmed = false;
  ballots.exchange({.yes = result.defined()}, [&](const auto& cast, fault::Report& report) {
    confirmed = result.defined() && fault::confirmsHostSum(cast, plan);
    if (!confirmed || !config_.only_host) return;
    report.shape = shape;
    report.nbytes = result.nbytes();
    report.chunks = {chunkOf(plan, shape)};
    report.algorithm = Algorithm::host_backend;
  });
  if (confirmed && config_.only_host) {
    op.deliver(result);
    return true;
  }
  const auto error = ballots.last().error.kind;
  if (result.defined() &&
      (error == fault::ErrorKind::deadline_exceeded || error == fault::ErrorKind::aborted)) {
    group.abort("a call timed out or was aborted while the ranks confirmed a sum by " +
                config_.name + ", so this rank cannot know how the others continued");
  }
  if (confirmed) {
    request.share = fault::HostShare{{chunkOf(plan, shape)}, {}};
  } else {
    request.algorithm = config_.only_host ? Algorithm::butterfly : Algorithm::hierarchical;
  }
  const Time limit = now() + config_.options.timeout;
  op.stage(confirmed ? result : at::Tensor(), [&] { return group.aborted() || now() > limit; });
  return false;
}

fault::HostBallot HostBackend::prepareBallot(const HostSum& sum, engine::Group& group) {
  fault::HostBallot ballot{.weight = config_.options.weight};
  ballot.yes =
      pollStarted() && communicator_->device() == sum.values().device() && !sum.foundNonFinite();
  ballot.communicator = communicator_ ? started_by_.value : 0;
  ballot.connected = connected_;
  ballot.may_start = backoff_.allows(now());
  for (const auto& ban : group.blacklist()) ballot.banned.insert(ban.entry.rank);
  return ballot;
}

bool HostBackend::pollStarted() {
  if (!communicator_) return false;
  try {
    if (communicator_->started().wait_for(0s) == std::future_status::ready) {
      communicator_->started().get();
      return true;
    }
    TORCH_CHECK(now() < started_at_ + kStartLimit, "it did not start within ",
                toSeconds(kStartLimit), " s");
  } catch (const std::exception& error) {
    fail(error.what());
  }
  return false;
}

void HostBackend::start(const ContributorSet& ranks, Seq vote, c10::Device device) {
  started_by_ = vote;
  started_at_ = now();
  connected_ = ranks;
  const auto rank = static_cast<int>((ranks & ContributorSet::firstN(config_.me.value)).count());
  communicator_.emplace(
      [make = config_.make, name = config_.name,
       key = config_.key + "-" + std::to_string(vote.value), rank,
       size = static_cast<int>(ranks.count())] { return make(name, key, rank, size); },
      device, largest_);
}

at::Tensor HostBackend::reduce(const HostSum& sum, const fault::HostPlan& plan,
                               const RoundShape& shape, engine::Group& group, c10::Stream stream) {
  // The sum must end before ranks that wait in the second vote consider this one late.
  const Duration limit = config_.options.patience / 2;
  const Time deadline = now() + limit;
  try {
    TORCH_CHECK(communicator_, "this rank has no communicator");
    const auto summed = communicator_->sum(sum.values(), stream);
    while (summed.wait_for(kPeerCheckPeriod) != std::future_status::ready) {
      TORCH_CHECK(!group.aborted(), "the group has ended");
      const auto lost = plan.ranks - liveRanks(group);
      TORCH_CHECK(lost.empty(), "rank ", fault::listed(lost), " was lost");
      TORCH_CHECK(now() < deadline, "a sum took more than half of patience (", toSeconds(limit),
                  " s); raise patience if no rank was frozen");
    }
    summed.get();
    const c10::StreamGuard guard(stream);
    if (config_.only_host) return sum.scale(timesMean(shape, config_.size), plan.weight);
    return sum.scale(1.0, fault::combinedIsSum(shape.dtype) ? 1.0 : plan.weight);
  } catch (const std::exception& error) {
    fail(error.what());
    return {};
  }
}

void HostBackend::fail(const std::string& why) {
  communicator_.reset();
  backoff_.onFailure(now());
  TORCH_WARN("papilio: rank ", config_.me.value, ": ", config_.name,
             " between the ranks of this host failed: ", why.substr(0, why.find('\n')),
             ". Tensors go through host memory until it has restarted");
}

void HostBackend::shutdown() {
  if (!communicator_) return;
  const auto ended = communicator_->ended();
  communicator_.reset();
  ended.wait_for(kShutdownLimit);
}

}  // namespace papilio::pg
