#include "process_group/device/host_link.hpp"

#include <c10/util/Exception.h>

#include <algorithm>
#include <atomic>
#include <utility>

namespace papilio::pg {

namespace {

// A start of NCCL can take a minute, and nothing waits for it.
constexpr Duration kLeastStartLimit = 120s;
// The ranks connect an algorithm in its first sum, and do not finish that at the same time.
constexpr Duration kLeastSelfTestLimit = 3s;
constexpr Duration kShutdownLimit = 5s;

// What this process has learned about NCCL on its host, in any group and view.
enum class SelfTest : std::uint8_t { open, passed, failed };
std::atomic<SelfTest> self_test{SelfTest::open};

void requirePeers(engine::Group* group, const ContributorSet& peers) {
  TORCH_CHECK(group != nullptr && !group->aborted(), "the group has ended");
  const auto lost = peers - liveRanks(*group);
  TORCH_CHECK(lost.empty(), "rank ", fault::listed(lost), " was lost");
}

}  // namespace

Time steadyNow() { return Time{std::chrono::steady_clock::now().time_since_epoch()}; }

ContributorSet liveRanks(engine::Group& group) {
  using enum fault::PeerState;
  ContributorSet out;
  for (const auto& peer : group.peers()) {
    if (peer.state == live || peer.state == blacklisted || peer.state == self)
      out.insert(peer.rank);
  }
  return out;
}

void HostLink::describe(fault::HostBallot& ballot, c10::Device device) {
  ballot.has_nccl = pollStarted() && communicator_->device() == device;
  if (config_.name == "auto" && self_test == SelfTest::failed) ballot.gpu = 0;
  if (communicator_) {
    ballot.communicator = {static_cast<std::uint32_t>(started_by_.value),
                           fault::digestOf(connected_)};
  }
  ballot.may_start_nccl = backoff_.allows(steadyNow());
}

bool HostLink::pollStarted() {
  if (!communicator_) return false;
  try {
    if (communicator_->started().wait_for(0s) == std::future_status::ready) {
      communicator_->started().get();
      self_test = SelfTest::passed;
      return true;
    }
    const Duration limit = std::max(kLeastStartLimit, config_.patience);
    TORCH_CHECK(steadyNow() < started_at_ + limit, "it did not start within ", toSeconds(limit),
                " s");
  } catch (const SelfTestFailed& error) {
    failed_test_ = error.what();
  } catch (const std::exception& error) {
    fail(error.what(), false);
  }
  return false;
}

void HostLink::follow(const fault::HostPlan& plan, Seq vote, DeviceOp& op,
                      const std::weak_ptr<engine::Group>& group) {
  // A sum that hangs can block the whole GPU, so it is aborted before the watchdog ends the rank.
  blocking_limit_ = op.limit() / 2;
  if (!failed_test_.empty()) {
    // A peer that dies or gives up its start also spoils the test. If all ranks still have this
    // communicator, the hardware is at fault.
    const bool undisturbed = plan.step == fault::HostPlan::Step::keep;
    fail(std::exchange(failed_test_, {}),
         undisturbed && config_.name == "auto" && self_test == SelfTest::open);
  }
  if (plan.step == fault::HostPlan::Step::close) communicator_.reset();
  if (plan.step != fault::HostPlan::Step::start) return;
  started_by_ = vote;
  started_at_ = steadyNow();
  connected_ = plan.ranks;
  const auto rank = (connected_ & ContributorSet::firstN(config_.me.value)).count();
  communicator_.emplace(
      [make = config_.make, name = config_.name,
       key = config_.key + "-" + std::to_string(vote.value), rank, size = connected_.count()] {
        return make(name, key, static_cast<int>(rank), static_cast<int>(size));
      },
      op.device(),
      Communicator::SelfTest{
          op.staged().onDevice().numel(), config_.slices,
          std::min(std::max(kLeastSelfTestLimit, config_.patience), blocking_limit_),
          [group, peers = connected_] { requirePeers(group.lock().get(), peers); }});
}

bool HostLink::check(HostCalls& calls, engine::Group& group) {
  if (calls.isAbandoned()) return false;
  // A call must end before ranks that wait in the next vote consider this one late.
  const Duration limit = config_.patience / 2;
  try {
    const std::optional<Duration> pending = calls.pending();
    if (!pending || *pending < kPeerCheckPeriod) return true;
    requirePeers(&group, connected_);
    TORCH_CHECK(*pending < limit, "a sum took more than half of patience (", toSeconds(limit),
                " s); raise patience if no rank was frozen");
    TORCH_CHECK(*pending < blocking_limit_, "a sum took more than ", toSeconds(blocking_limit_),
                " s; raise gpu_timeout and the group's timeout if no rank was frozen");
    return true;
  } catch (const std::exception& error) {
    calls.abandon();
    fail(error.what(), false);
    return false;
  }
}

bool HostLink::await(HostCalls& calls, engine::Group& group) {
  for (bool ended = false; !ended;) {
    ended = calls.await(kPeerCheckPeriod);
    if (!check(calls, group)) return false;
  }
  last_warning_.clear();
  return true;
}

void HostLink::fail(const std::string& why, bool for_good) {
  communicator_.reset();
  backoff_.onFailure(steadyNow());
  if (for_good) self_test = SelfTest::failed;
  const std::string warning =
      (config_.name == "auto" ? "NCCL" : config_.name) +
      " between the ranks of this host failed: " + why.substr(0, why.find('\n')) +
      ". Tensors go through host memory " +
      (for_good ? "from now on, which is slower" : "until it has restarted") +
      "; NCCL_DEBUG=WARN shows more";
  if (std::exchange(last_warning_, warning) != warning) config_.warn(warning);
}

void HostLink::shutdown() {
  if (!communicator_) return;
  const auto ended = communicator_->ended();
  communicator_.reset();
  ended.wait_for(kShutdownLimit);
}

}  // namespace papilio::pg
