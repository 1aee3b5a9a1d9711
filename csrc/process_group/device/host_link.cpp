#include "process_group/device/host_link.hpp"

#include <c10/util/Exception.h>

#include <algorithm>
#include <atomic>
#include <mutex>
#include <utility>

#include "core/hash.hpp"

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

std::atomic<int> self_test_timeouts{0};
// A GPU that is busy with the program's work also makes a self-test time out.
constexpr int kMostSelfTestTimeouts = 3;

SelfTestFailed selfTestTimeout(Duration limit) {
  return {c10::str("a sum of its self-test did not end within ", toSeconds(limit), " s"), false};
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

// Decides on the communicator's second thread when a call has waited too long.
class HostLink::Limits {
 public:
  void enter(const std::weak_ptr<engine::Group>& group, Duration patience) {
    const std::lock_guard lock(mutex_);
    group_ = group;
    patience_ = patience;
  }

  // A sum that hangs can block the whole GPU, so it is aborted before the watchdog ends the rank.
  void setGpuLimit(Duration limit) { blocking_limit_ = limit / 2; }

  Duration require(const ContributorSet& peers, const Watchdog& watchdog, Duration waited,
                   Communicator::Phase phase) {
    std::unique_lock lock(mutex_);
    const auto group = group_.lock();
    const Duration patience = patience_;
    lock.unlock();
    const Duration blocking_limit = blocking_limit_;
    if (group && !group->aborted()) {  // otherwise the next view may still take the communicator
      const auto lost = peers - liveRanks(*group);
      TORCH_CHECK(lost.empty(), "rank ", fault::listed(lost), " was lost");
    }
    if (phase == Communicator::Phase::first_launch) {
      // This launch includes the start, which pollStarted() limits. Its sum may already hang and
      // keep the launch from returning, and then only the blocked GPU shows the difference.
      if (watchdog.isHalfwayToExit()) throw selfTestTimeout(blocking_limit);
      return kLeastStartLimit;
    }
    if (phase == Communicator::Phase::early_call) {
      TORCH_CHECK(!watchdog.isHalfwayToExit(), "a sum has blocked the GPU for ",
                  toSeconds(blocking_limit), " s while it waited for a late rank");
      return blocking_limit;
    }
    if (phase != Communicator::Phase::call) {
      const Duration limit =
          phase == Communicator::Phase::test_launch
              ? blocking_limit
              : std::min(std::max(kLeastSelfTestLimit, patience), blocking_limit);
      if (waited < limit) return limit - waited;
      throw selfTestTimeout(limit);
    }
    // A call must end before ranks that wait in the next vote consider this one late.
    TORCH_CHECK(waited < patience / 2, "a sum took more than half of patience (",
                toSeconds(patience / 2), " s); raise patience if no rank was frozen");
    TORCH_CHECK(waited < blocking_limit, "a sum took more than ", toSeconds(blocking_limit),
                " s; raise gpu_timeout and the group's timeout if no rank was frozen");
    return std::min(patience / 2, blocking_limit) - waited;
  }

 private:
  std::mutex mutex_;
  std::weak_ptr<engine::Group> group_;
  Duration patience_{};
  std::atomic<Duration> blocking_limit_{};
};

HostLink::HostLink() : limits_(std::make_shared<Limits>()) {}

void HostLink::enter(const Config& config, const std::weak_ptr<engine::Group>& group) {
  if (config.key == config_.key) return;
  if (config.me != config_.me || (config.slices && !has_tested_slices_ && !spans_hosts_)) close();
  config_ = config;
  limits_->enter(group, config.patience);
}

void HostLink::describe(fault::HostBallot& ballot, c10::Device device) {
  ballot.has_nccl = pollStarted() && communicator_->device() == device;
  if (config_.name == "auto" && self_test == SelfTest::failed) ballot.gpu = 0;
  if (communicator_) ballot.communicator = instance_;
  ballot.may_start_nccl = backoff_.allows(steadyNow());
}

// Such a start needs the store, whose host may be gone for good.
void HostLink::describe(fault::NcclRouteTrial::Facts& facts) const {
  constexpr int kMostFailedSpans = 3;
  facts.is_possible = facts.is_possible && failed_spans_ < kMostFailedSpans;
  if (communicator_) facts.nccl_time = communicator_->testTime();
}

bool HostLink::pollStarted() {
  if (!communicator_) return false;
  try {
    if (communicator_->started().wait_for(0s) == std::future_status::ready) {
      communicator_->started().get();
      failed_spans_ = 0;
      if (!spans_hosts_) self_test = SelfTest::passed;
      if (!communicator_->isClosed()) return true;
      fail(communicator_->error(), false);
      return false;
    }
    const Duration limit = std::max(kLeastStartLimit, config_.patience);
    TORCH_CHECK(steadyNow() < started_at_ + limit, "it did not start within ", toSeconds(limit),
                " s");
  } catch (const SelfTestFailed& error) {
    failed_test_ = error;
  } catch (const std::exception& error) {
    failed_spans_ += spans_hosts_;
    fail(error.what(), false);
  }
  return false;
}

void HostLink::judgeSelfTest(bool undisturbed) {
  const SelfTestFailed error = *failed_test_;
  failed_spans_ += spans_hosts_;
  const bool blames_hardware = undisturbed && !spans_hosts_ &&
                               (error.is_wrong || ++self_test_timeouts >= kMostSelfTestTimeouts);
  fail(error.what(), blames_hardware && config_.name == "auto" && self_test == SelfTest::open);
}

void HostLink::follow(const fault::HostPlan& plan, Seq vote, DeviceOp& op) {
  limits_->setGpuLimit(op.limit());
  // A peer that dies or gives up its start also spoils the test. Not all ranks have this
  // communicator then.
  if (failed_test_) judgeSelfTest(plan.step == fault::HostPlan::Step::keep);
  if (plan.step == fault::HostPlan::Step::close) close();
  if (plan.step != fault::HostPlan::Step::start) return;
  close();
  const std::uint32_t members = fault::digestOf(plan.ranks);
  const std::string key = c10::str(config_.key, "-", members, "-", vote.value);
  instance_ = {static_cast<std::uint32_t>(hashBytes(key)), members};
  started_at_ = steadyNow();
  spans_hosts_ = !(plan.ranks - config_.local).empty();
  has_tested_slices_ = config_.slices && !spans_hosts_;
  const NcclRequest request{
      .backend = config_.name,
      .key = key,
      .rank = static_cast<int>((plan.ranks & ContributorSet::firstN(config_.me.value)).count()),
      .size = static_cast<int>(plan.ranks.count()),
      .spans_hosts = spans_hosts_};
  communicator_ = std::make_shared<Communicator>(
      Communicator::Config{[make = config_.make, request] { return make(request); }, op.device(),
                           op.staged().onDevice().numel(), has_tested_slices_, spans_hosts_,
                           [limits = limits_, peers = plan.ranks, watchdog = op.watchdog()](
                               Duration waited, Communicator::Phase phase) {
                             return limits->require(peers, *watchdog, waited, phase);
                           }});
}

std::shared_ptr<Communicator> HostLink::communicator() const {
  TORCH_CHECK(communicator_, "NCCL has ended between a vote and its sum");
  return communicator_;
}

std::optional<bool> HostLink::poll(HostCalls& calls, engine::Group& group, Duration limit) {
  if (calls.communicator() && calls.communicator() != communicator_) return std::nullopt;
  try {
    const bool have_ended = calls.await(limit);
    TORCH_CHECK(have_ended || !group.aborted(), "the group has ended");
    return have_ended;
  } catch (const std::exception& error) {
    fail(error.what(), false);
    return std::nullopt;
  }
}

bool HostLink::await(HostCalls& calls, engine::Group& group) {
  std::optional<bool> have_ended = false;
  while (have_ended == false) have_ended = poll(calls, group, kPeerCheckPeriod);
  if (have_ended) onSuccess();
  return have_ended.has_value();
}

void HostLink::close() {
  failed_test_.reset();
  if (communicator_) std::exchange(communicator_, nullptr)->close();
}

void HostLink::fail(const std::string& why, bool for_good) {
  close();
  backoff_.onFailure(steadyNow());
  if (for_good) self_test = SelfTest::failed;
  const std::string warning =
      (config_.name == "auto" ? "NCCL" : config_.name) +
      (spans_hosts_ ? " between the hosts" : " between the ranks of this host") +
      " failed: " + why.substr(0, why.find('\n')) + ". Tensors go through host memory " +
      (for_good ? "from now on, which is slower" : "until it has restarted") +
      "; NCCL_DEBUG=WARN shows more";
  if (std::exchange(last_warning_, warning) != warning) config_.warn(warning);
}

void HostLink::shutdown() {
  if (!communicator_) return;
  const auto ended = communicator_->ended();
  close();
  ended.wait_for(kShutdownLimit);
}

}  // namespace papilio::pg
